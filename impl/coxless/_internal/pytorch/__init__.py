"""Wraps the private torch APIs of the library. When upgrading torch, check it and `savepoints/_internal/pytorch`.

private.py      accessors for tensors, modules, optimizers and autograd
loaders.py      the insides of the DataLoader
c10d.py         the state of `torch.distributed`
error_texts.py  classifies the errors of torch, Gloo and NCCL by their text
numa.py         the CPUs near a GPU
compiled.py     hooks that do not disturb `torch.compile`
backward.py     an observer of backward passes, and the means in a loss
cuda_graphs.py  the memory of a script's own CUDA graphs
gradient_hooks.py gradient hooks that `torch.compile` stays out of
native_store.py the TCPStore without the rest of torch
serialization.py `torch.save` and `torch.load` for a state with frozendicts
dtensors.py     the local shards of a DTensor
fsdp2.py        the parameter groups of `fully_shard`

Versions:
    Use the same version of torch for the store and all ranks: `join` refuses incompatible ones. Torch has builds for
    Python 3.15 from 2.15 on. A build of your own must be 2.11 or later. In 2.11 there is no `Store.barrier`, so each
    rank needs one more store command for each iteration.
"""
