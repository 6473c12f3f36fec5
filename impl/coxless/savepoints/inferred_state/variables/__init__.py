"""Saves and restores the variables of a training loop, such as a step counter, without the user naming them.

A variable is saved (*carried*) if the loop changes it and the function's bytecode can still read it afterwards. That
includes `global` and `nonlocal` names, also in the script's functions that the loop calls, and the variables of a
generator that hands the batches on. An object is restored in place, and of `args.step += 1` only that field. A plain
DDP wrapper that the loop has made is made again with the same options. Nothing is pickled.

All that the variables reach is compared, also within modules, datasets and the objects of libraries. What changes and
cannot be carried is named in a warning. `Attributes` does the same for objects, without a frame.

When a loop begins, each object that it can reach gets a path such as `args.steps`, and a baseline: the entries of a
small object, or the checksum of a tensor. A savepoint holds only the differences from it, because the rest, such as the
device or a port, may rightly differ in a new process. A resume follows each path to the new object, and applies them.
"""
