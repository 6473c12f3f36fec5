"""What `DataParallel` costs on a GPU, beside plain torch, DDP, torchft and `async_save`.

Each part writes gpu-PART.md, and all run if none is named.

- host: a step of many tiny tensors on the CPU, so the host's time alone. It needs no GPU.
- steps: the time of a step, the peak GPU memory, and how often the host waits for the GPU.
- phases: where in a step the GPU loses time.
- kill: the time from a kill to the survivors' next update.
- checkpoint: the pause for a checkpoint of 15 GB.
- large: a step, a kill, the state transfer and a checkpoint with 40 GB. It needs 140 GB on the GPU, and 45 GB on disk.

Each system has processes of its own, which run only when it is their turn. They start at the same time, and nothing is
timed meanwhile. Ranks share a GPU if there are too few. A row that fails leaves the others alone, and the exit code is
then 1. The ranks' logs are in the folder gpu-logs, beside the results.
"""
