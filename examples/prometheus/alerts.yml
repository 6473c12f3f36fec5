# Alerts for training jobs. alerts_test.yml shows when each one fires.
groups:
  - name: coxless
    rules:
      # coxless_run_info names the run of a machine. So a job that hangs is seen while others train.
      - record: rank:coxless_iterations:increase5m
        expr: increase(coxless_iterations_total[5m]) * on (job, instance) group_left (run) coxless_run_info
      - record: rank:coxless_waiting:rate5m
        expr: rate(coxless_waiting_seconds_total[5m]) * on (job, instance) group_left (run) coxless_run_info

      # The series of a target that has died vanish, and do not become 0. These are the machines that had a run.
      - record: instance:coxless_run_info:gone
        expr: max_over_time(coxless_run_info[1h]) unless on (job, instance) coxless_run_info

      - alert: RunIsGone
        expr: count by (run) (instance:coxless_run_info:gone) unless count by (run) (coxless_run_info)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No machine of run {{ $labels.run }} answers: it has died, or it has finished."

      - alert: MachineIsGone
        expr: instance:coxless_run_info:gone and on (run) coxless_run_info
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer, and run {{ $labels.run }} goes on."

      # A job that has died before it was first read, or long ago.
      - alert: TargetIsDown
        expr: up{job="coxless"} == 0 unless on (job, instance) instance:coxless_run_info:gone
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nothing serves metrics at {{ $labels.instance }}."

      # Whatever the reason is, the counter stands still. In a job with savepoints it counts the steps.
      - alert: TrainingStandsStill
        expr: sum by (run) (rank:coxless_iterations:increase5m) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No rank of run {{ $labels.run }} has ended an iteration for ten minutes."
          description: "`coxless status ADDRESS` says whom the ranks wait for."

      - alert: RankStandsStill
        expr: |
          rank:coxless_iterations:increase5m == 0
            and on (run) sum by (run) (rank:coxless_iterations:increase5m) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} trains without rank {{ $labels.rank }}."

      # With savepoints the launcher names the stragglers, also where half of the ranks are slow.
      - alert: RankIsSlow
        expr: |
          rank:coxless_waiting:rate5m
            < on (run) group_left () (quantile by (run) (0.5, rank:coxless_waiting:rate5m) - 0.2)
          or (coxless_straggler_cost_ratio > 0) * on (job, instance) group_left (run) coxless_run_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The others wait for rank {{ $labels.rank }} of run {{ $labels.run }} in each iteration."

      - alert: ReplicasDiffer
        expr: sum by (run) (coxless_replica_drifts_total * on (job, instance) group_left (run) coxless_run_info) > 0
        labels: {severity: critical}
        annotations:
          summary: "The DDP replicas of run {{ $labels.run }} have differed."
          description: "The log and `coxless status ADDRESS` name the rank."

      - alert: RankRestartsOften
        expr: increase(coxless_restarts_total[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Rank {{ $labels.rank }} was restarted {{ $value | humanize }} times within half an hour."

      # With savepoints, the updates that do not count are the steps that are repeated after faults.
      - alert: UpdatesFail
        expr: |
          sum by (instance) (increase(coxless_updates_total{result="failed"}[10m]))
            > 0.1 * sum by (instance) (increase(coxless_updates_total[10m]))
          or sum by (instance) (increase(coxless_repeated_steps_total[2h]))
            > 0.1 * max by (instance) (increase(coxless_iterations_total[2h]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "On {{ $labels.instance }}, more than a tenth of the updates do not count."
          description: "The log has the reason, in the event rank_failed or before update_failed."

      # A rank that hangs cannot tell, so the others do. One that is cut off or failing tells itself: see below.
      - alert: RankWasEvicted
        expr: |
          sum by (run) (
            (increase(coxless_evictions_total{cause="hung"}[30m]) or increase(coxless_hangs_total[30m]))
              * on (job, instance) group_left (run) coxless_run_info
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} has restarted or left out a rank that hung."
          description: "The event rank_failed or evicted in the log names it."

      - alert: RankIsQuarantined
        expr: |
          increase(coxless_quarantines_total[30m]) > 0
          or max by (run) (
            increase(coxless_machines_left_out_total[30m]) * on (job, instance) group_left (run) coxless_run_info
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ if $labels.rank }}Rank {{ $labels.rank }} on {{ $labels.instance }}{{ else }}A machine of run
            {{ $labels.run }}{{ end }} was cut off or failing, and stayed out.

      # The launcher chooses long intervals for a large state in a job without faults.
      - alert: SavepointIsOld
        expr: |
          coxless_savepoint_age_seconds > 1800
            unless on (job, instance) coxless_savepoint_age_seconds < 3 * coxless_savepoint_interval_seconds
        labels: {severity: warning}
        annotations:
          summary: "A fault on {{ $labels.instance }} would go back {{ $value | humanizeDuration }}, to its last savepoint."
          description: "`coxless status ADDRESS` says whether savepoints fail, or the ranks make no step."

      - record: run:coxless_checkpoints:increase30m
        expr: |
          sum by (run, result) (
            increase(coxless_checkpoints_total[30m]) * on (job, instance) group_left (run) coxless_run_info
          )

      - alert: CheckpointsFail
        expr: |
          run:coxless_checkpoints:increase30m{result="failed"} > 0
            unless on (run) run:coxless_checkpoints:increase30m{result="saved"} > 0
        labels: {severity: critical}
        annotations:
          summary: "Run {{ $labels.run }} has saved no checkpoint for half an hour, although it tries."
          description: "`coxless status ADDRESS` names the folder and the cause."

      # The warning comes once in a run. It may be there already when Prometheus first reads the counter.
      - alert: StoreIsNearlyFull
        expr: |
          increase(coxless_store_nearly_full_total[6h]) > 0
            or (coxless_store_nearly_full_total > 0 unless coxless_store_nearly_full_total offset 6h)
        labels: {severity: critical}
        annotations:
          summary: "The etcd of {{ $labels.instance }} is near its quota, at which the job stands still."
          description: "`coxless status ADDRESS` says how to make room."
