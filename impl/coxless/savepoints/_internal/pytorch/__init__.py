"""Wraps the private APIs of torch that only savepoints use. The others are in `coxless._internal.pytorch`.

collectives.py    what torch knows of this process's collectives, and timeouts.py their timeouts
ddp_buckets.py    the layout of DDP's gradient buckets
fsdp1.py          the insides of FSDP1
state_dicts.py    calls a `state_dict` without changing the training
streamed_save.py  `torch.save` of tensors that are read in pieces
tensor_impls.py   where a tensor's C++ objects keep its metadata
script_hooks.py   counts hooks, and switches.py reads the global switches
"""
