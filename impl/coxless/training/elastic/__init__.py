"""`coxless.elastic`: a training function is entered again, on a new process group, when the participants change.

decorator.py    the decorator, and options.py its arguments
joining.py      which crew this process joins
entry.py        one call of the function, as `track` and the integrations see it
unwinding.py    the exceptions that end an entry
driver/         runs the training machine around the function
guard/          torch's process groups, made abortable
tracked/        `track`: the state and the loops of a plain script
loading/        data loaders that resume in mid-epoch
variables/      the loop-carried variables of a script
sharded/        FSDP2: replicas that consist of several ranks
generators.py, buffers.py, ddp_buckets.py   what else a rank needs to repeat a step bit for bit

docs/explanation/architecture.md explains it.
"""
