# When the alerts fire: promtool test rules alerts_test.yml
rule_files:
  - alerts.yml

tests:
  - name: rank 1 hangs after 5 minutes, and after 15 minutes its whole run does, while another run goes on
    interval: 1m
    input_series:
      - {series: 'coxless_run_info{job="coxless", instance="a", run="first"}', values: "1x45"}
      - {series: 'coxless_run_info{job="coxless", instance="b", run="first"}', values: "1x45"}
      - {series: 'coxless_run_info{job="coxless", instance="c", run="second"}', values: "1x45"}
      - {series: 'coxless_iterations_total{job="coxless", instance="a", rank="0"}', values: "0+60x15 900x30"}
      - {series: 'coxless_iterations_total{job="coxless", instance="b", rank="1"}', values: "0+60x5 300x40"}
      - {series: 'coxless_iterations_total{job="coxless", instance="c", rank="0"}', values: "0+60x45"}
    alert_rule_test:
      - {eval_time: 5m, alertname: RankStandsStill}
      - {eval_time: 16m, alertname: TrainingStandsStill}
      - eval_time: 16m
        alertname: RankStandsStill
        exp_alerts:
          - exp_labels: {severity: warning, job: coxless, instance: b, run: first, rank: 1}
            exp_annotations: {summary: Run first trains without rank 1.}
      - eval_time: 30m
        alertname: TrainingStandsStill
        exp_alerts:
          - exp_labels: {severity: critical, run: first}
            exp_annotations:
              summary: No rank of run first has ended an iteration for ten minutes.
              description: "`coxless status ADDRESS` says whom the ranks wait for."

  - name: the others spend half of their time waiting for rank 2
    interval: 1m
    input_series:
      - {series: 'coxless_run_info{job="coxless", instance="a", run="first"}', values: "1x40"}
      - {series: 'coxless_waiting_seconds_total{job="coxless", instance="a", rank="0"}', values: "0+30x40"}
      - {series: 'coxless_waiting_seconds_total{job="coxless", instance="a", rank="1"}', values: "0+33x40"}
      - {series: 'coxless_waiting_seconds_total{job="coxless", instance="a", rank="2"}', values: "0+3x40"}
    alert_rule_test:
      - eval_time: 20m
        alertname: RankIsSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: coxless, instance: a, run: first, rank: 2}
            exp_annotations: {summary: The others wait for rank 2 of run first in each iteration.}

  - name: a rank that dies once, with the updates that fail then, is no alert
    interval: 1m
    input_series:
      - {series: 'coxless_restarts_total{instance="a", rank="0"}', values: "0x10 1x30"}
      - {series: 'coxless_updates_total{instance="a", rank="0", result="committed"}', values: "0+60x40"}
      - {series: 'coxless_updates_total{instance="a", rank="0", result="failed"}', values: "0x10 2x30"}
    alert_rule_test:
      - {eval_time: 20m, alertname: RankRestartsOften}
      - {eval_time: 20m, alertname: UpdatesFail}

  - name: a third of the updates fails, and one rank is restarted again and again
    interval: 1m
    input_series:
      - {series: 'coxless_restarts_total{instance="a", rank="3"}', values: "0 1 2 3 4x20"}
      - {series: 'coxless_updates_total{instance="a", rank="0", result="committed"}', values: "0+40x40"}
      - {series: 'coxless_updates_total{instance="a", rank="0", result="failed"}', values: "0+20x40"}
    alert_rule_test:
      - eval_time: 20m
        alertname: RankRestartsOften
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, rank: 3}
            exp_annotations: {summary: Rank 3 was restarted 4 times within half an hour.}
      - eval_time: 20m
        alertname: UpdatesFail
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: On a, more than a tenth of the updates do not count.
              description: The log has the reason, in the event rank_failed or before update_failed.

  - name: machine b dies after 5 minutes and a after 15; c is started again as another run; d has never answered
    interval: 1m
    input_series:
      - {series: 'coxless_run_info{job="coxless", instance="a", run="first"}', values: "1x15 stale"}
      - {series: 'coxless_run_info{job="coxless", instance="b", run="first"}', values: "1x5 stale"}
      - {series: 'coxless_run_info{job="coxless", instance="c", run="second"}', values: "1x5 stale"}
      - {series: 'coxless_run_info{job="coxless", instance="c", run="third"}', values: "_x6 1x30"}
      - {series: 'up{job="coxless", instance="a"}', values: "1x15 0x30"}
      - {series: 'up{job="coxless", instance="d"}', values: "0x45"}
    alert_rule_test:
      - {eval_time: 12m, alertname: RunIsGone}
      - eval_time: 12m
        alertname: MachineIsGone
        exp_alerts:
          - exp_labels: {severity: warning, job: coxless, instance: b, run: first}
            exp_annotations: {summary: "b does not answer, and run first goes on."}
      - {eval_time: 25m, alertname: MachineIsGone}
      - eval_time: 25m
        alertname: RunIsGone
        exp_alerts:
          - exp_labels: {severity: critical, run: first}
            exp_annotations: {summary: "No machine of run first answers: it has died, or it has finished."}
      - eval_time: 25m
        alertname: TargetIsDown
        exp_alerts:
          - exp_labels: {severity: warning, job: coxless, instance: d}
            exp_annotations: {summary: Nothing serves metrics at d.}

  - name: after 10 minutes a rank hangs, rank 1 is cut off, and etcd is nearly full; that of b was so from the start
    interval: 1m
    input_series:
      - {series: 'coxless_run_info{job="coxless", instance="a", run="first"}', values: "1x60"}
      - {series: 'coxless_evictions_total{job="coxless", instance="a", rank="0", cause="hung"}', values: "0x10 1x50"}
      - {series: 'coxless_quarantines_total{instance="a", rank="1"}', values: "0x10 1x50"}
      - {series: 'coxless_store_nearly_full_total{instance="a"}', values: "0x10 1x50"}
      - {series: 'coxless_store_nearly_full_total{instance="b"}', values: "1x10 stale"}
    alert_rule_test:
      - {eval_time: 5m, alertname: RankWasEvicted}
      - {eval_time: 5m, alertname: RankIsQuarantined}
      - eval_time: 5m
        alertname: StoreIsNearlyFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: b}
            exp_annotations:
              summary: The etcd of b is near its quota, at which the job stands still.
              description: "`coxless status ADDRESS` says how to make room."
      - eval_time: 15m
        alertname: RankWasEvicted
        exp_alerts:
          - exp_labels: {severity: warning, run: first}
            exp_annotations:
              summary: Run first has restarted or left out a rank that hung.
              description: The event rank_failed or evicted in the log names it.
      - eval_time: 15m
        alertname: RankIsQuarantined
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, rank: 1}
            exp_annotations: {summary: "Rank 1 on a was cut off or failing, and stayed out."}
      - eval_time: 15m
        alertname: StoreIsNearlyFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: The etcd of a is near its quota, at which the job stands still.
              description: "`coxless status ADDRESS` says how to make room."
      - {eval_time: 50m, alertname: RankWasEvicted}
      - {eval_time: 50m, alertname: RankIsQuarantined}

  - name: the checkpoint folder hangs from minute 10 to minute 50
    interval: 1m
    input_series:
      - {series: 'coxless_run_info{job="coxless", instance="a", run="first"}', values: "1x60"}
      - series: 'coxless_checkpoints_total{job="coxless", instance="a", rank="0", result="saved"}'
        values: "0+1x10 10x39 11+1x9"
      - series: 'coxless_checkpoints_total{job="coxless", instance="a", rank="0", result="failed"}'
        values: "0x10 1+1x39 40x9"
    alert_rule_test:
      - {eval_time: 20m, alertname: CheckpointsFail}
      - eval_time: 45m
        alertname: CheckpointsFail
        exp_alerts:
          - exp_labels: {severity: critical, run: first, result: failed}
            exp_annotations:
              summary: Run first has saved no checkpoint for half an hour, although it tries.
              description: "`coxless status ADDRESS` names the folder and the cause."
      - {eval_time: 55m, alertname: CheckpointsFail}

  - name: savepoints have ended on a, with a fixed number of steps, and on b; on c they are rare by design
    interval: 1m
    input_series:
      - {series: 'coxless_savepoint_age_seconds{job="coxless", instance="a"}', values: "0+60x70"}
      - {series: 'coxless_savepoint_age_seconds{job="coxless", instance="b"}', values: "0+60x70"}
      - {series: 'coxless_savepoint_interval_seconds{job="coxless", instance="b"}', values: "20x70"}
      - {series: 'coxless_savepoint_age_seconds{job="coxless", instance="c"}', values: "0+60x50 0+60x19"}
      - {series: 'coxless_savepoint_interval_seconds{job="coxless", instance="c"}', values: "3000x70"}
    alert_rule_test:
      - {eval_time: 25m, alertname: SavepointIsOld}
      - eval_time: 45m
        alertname: SavepointIsOld
        exp_alerts:
          - exp_labels: {severity: warning, job: coxless, instance: a}
            exp_annotations:
              summary: A fault on a would go back 45m 0s, to its last savepoint.
              description: "`coxless status ADDRESS` says whether savepoints fail, or the ranks make no step."
          - exp_labels: {severity: warning, job: coxless, instance: b}
            exp_annotations:
              summary: A fault on b would go back 45m 0s, to its last savepoint.
              description: "`coxless status ADDRESS` says whether savepoints fail, or the ranks make no step."
