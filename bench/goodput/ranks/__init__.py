"""The training script of each system. All train `bench.goodput.ranks.workload`, and get the job's folder."""
