"""Tests of torch's CUDA build, on one real GPU or more, or on a stand-in for them.

    make test-gpu                                              on this machine's GPUs, within 8 minutes
    make test-gpu OPTIONS="-k 'frozen or test_waits'"          a part of that
    make test-long AREA=platforms/gpu                          on the stand-in, with the newest torch
    make test-gpu OPTIONS="--stand-in 2.15.0 -k lightning"     a part of that, with an older one

The report, pytest's JUnit file and the log of each job go to `out/gpu`. The log of a job that hangs ends with the
stacks of its ranks. To test another torch, install it into `.venv` after `make install`.

The process of pytest does not use CUDA. Each test starts an ordinary CUDA script from `scripts`, or shares such a job
with other tests. On real GPUs the jobs run side by side, so no test there asserts a speed.

A job with more ranks than GPUs shares them. Each rank then has its own `NCCL_HOSTID`, so NCCL takes the ranks for hosts
and connects them by sockets. That covers neither NVLink, shared memory nor InfiniBand. Only a test in which one process
uses two devices is skipped. Tests with the mark `stand_in` are deselected on real GPUs: injected faults of a device,
races and DeepSpeed. Those with `real_gpu` are deselected on the stand-in. Savepoints have inferred state where the
interpreter supports it, and explicit state elsewhere.

The stand-in is a preloaded library, `stand_in`, that replaces the CUDA runtime, NVML and NCCL. torch's own allocator,
generators, argument checks, process groups, watchdogs and flight recorder run, and its CPU kernels supply the values.
Each stream delays its work until something waits for it or polls it. The stand-in implements only what these tests
need. It takes Linux, g++ 12 or newer, and about 6 GB in `.venv` for each version of torch.

It injects these faults, which follow NVIDIA's headers:

- Out of memory (`cudaErrorMemoryAllocation`): `cudaMalloc` fails beyond the device's size, and the process goes on.
- An ECC error (`cudaErrorECCUncorrectable`, `cudaErrorContained`): the next wait reports it, and then all work of that
  process. A new process is sound.
- A lost device (`NVML_ERROR_GPU_IS_LOST`): the process gets a sticky launch failure, and new ones do not see the
  device. What the runtime does here is our assumption.
- A collective that never ends: it reports no error, and blocks its stream until `ncclCommAbort`.

It cannot show:

- Any timing: the pause of a savepoint, the cost of page-locking, or lost overlap.
- Real kernels, with their rounding, nondeterminism and asserts. cuDNN, fused attention, Triton, `torch.compile`, CUDA
  graphs and DeepSpeed's own kernels do not run at all.
- Every race between streams. It tries only the latest schedule, and a watchdog's polling can start work early.
- The driver: how soon a killed process frees its memory, the files and threads that it leaves in the standby, peer
  access, expandable segments, MIG, and ranks that compete for one device's memory.
- NCCL's transports, their errors between machines, and an abort that itself hangs.
"""
