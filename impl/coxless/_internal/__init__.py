"""Private helpers shared by the front ends (`track`, the Trainers, `DataParallel`). They import no front end.

pytorch/        wraps the private APIs of torch
introspection/  inspects the stack and the heap
trees/          encodes, copies and hashes trees of values, tensors and RNG states
state/          parts of a training state that all front ends keep
codec.py        typed messages and records as JSON
garbage.py      pauses the garbage collector
identity.py     compares lists of objects by identity
page_lock.py    page-locks host memory for a GPU
patching.py     replaces an attribute for a while
reasons.py      the types of reasons why a step cannot complete
stacks.py       lets the launcher ask a rank for its stacks
threads.py      passes the death of a thread on to its waiters
words.py        formats lists and durations for messages
"""
