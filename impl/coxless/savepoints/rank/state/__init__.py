"""Saves and restores each kind of object that is passed to `coxless.track`: modules, optimizers and so on.

things.py       classifies the objects that are passed to `track`
adapters.py     gathers what the adapters of libraries say
parameters.py   names the parameters
tensors.py      parameters, buffers and optimizer state; subclasses.py takes quantized tensors apart
ddp.py          the script's DistributedDataParallel instances
settings.py     parameter groups, schedulers, scalers, modes
objects.py      values, metrics, generators, and whatever has a `state_dict`; fields.py gives helpers of torch one
"""
