"""Tests of torch's CUDA build, on real GPUs or on a stand-in for them. They have never run on real ones.

    make test-gpu                                              on this machine's GPUs
    make test-long AREA=platforms/gpu                          on the stand-in, with torch 2.15.0 and 2.16.0
    make test-gpu OPTIONS="--stand-in 2.16.0 -k lightning"     a part of that

The process of pytest does not use CUDA. Each test starts an ordinary CUDA script from `scripts`. Most tests need two
GPUs. To test another torch, install it into `.venv` after `make install`. On real GPUs the tests that depend on the
stand-in are skipped, and only torch's sync debug mode looks for added synchronizations, in one loop.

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
- Real kernels, with their rounding and nondeterminism. cuDNN, fused attention, Triton, `torch.compile`, CUDA graphs and
  DeepSpeed's own kernels do not run at all.
- Every race between streams. It tries only the latest schedule, and a watchdog's polling can start work early.
- The driver: how soon a killed process frees its memory, the files and threads that it leaves in the standby, peer
  access, expandable segments, MIG, and ranks that compete for one device's memory.
- NCCL's transports, their errors between machines, and an abort that itself hangs.
"""
