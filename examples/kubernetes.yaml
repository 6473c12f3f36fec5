# An Indexed Job with one pod for each machine. docs/clusters.md has its Secret, and what to watch out for.
apiVersion: batch/v1
kind: Job
metadata: {name: job-17}
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimitPerIndex: 20  # an eviction or a preemption uses up a retry too
  podReplacementPolicy: TerminatingOrFailed
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 600  # longer than --grace
      tolerations:  # leave a dead node after 20 s, and not after 5 minutes
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 20}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 20}
      containers:
        - name: ranks
          image: your-image
          command: [coxless, run, --nnodes=2, --nproc-per-node=gpu, --savepoints,
                    --checkpoint=/checkpoints/job-17, --grace=570, train.py]
          env:
            - {name: GLOO_SOCKET_IFNAME, value: eth0}
            - name: COXLESS_STORE
              valueFrom: {secretKeyRef: {name: job-17, key: store}}
            - name: COXLESS_AUTH_TOKEN
              valueFrom: {secretKeyRef: {name: job-17, key: token}}
          resources:
            requests: {memory: 512Gi}  # the ranks, their savepoints and the mirrors
            limits: {nvidia.com/gpu: 8}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}  # for NCCL and loader workers
            - {name: checkpoints, mountPath: /checkpoints}
      volumes:
        - name: checkpoints
          persistentVolumeClaim: {claimName: checkpoints}  # ReadWriteMany
        - name: shm
          emptyDir: {medium: Memory}
