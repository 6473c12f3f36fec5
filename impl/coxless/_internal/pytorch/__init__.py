"""Wraps every private torch API that the library uses. Check this package first when upgrading torch.

private.py      accessors for tensors, modules, optimizers and autograd
loaders.py      the insides of the DataLoader
c10d.py         the state of `torch.distributed`, and the check that this torch has what `@coxless.elastic` needs
error_texts.py  what an error says only in words
numa.py         the CPUs near a GPU
compiled.py     what `torch.compile` needs of a process group in Python
ddp_buckets.py  the layout of DDP's gradient buckets
native_store.py the TCPStore without the rest of torch
serialization.py `torch.save` without the memory leak of older versions
streamed_save.py `torch.save` of tensors that are read in pieces
tensor_impls.py where a tensor's C++ objects keep its metadata
dtensors.py, script_hooks.py, switches.py, timeouts.py   local shards, hook counts, global switches, group timeouts
"""
