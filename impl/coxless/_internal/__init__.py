"""Private helpers shared by the front ends (`track`, the Trainers, `DataParallel`). They import no front end.

pytorch/        every private name of torch
introspection/  the stack, the heap, and whose code is the script's
trees/          encodes, copies and hashes trees of values, tensors and RNG states
state/          parts of a training state that all front ends keep
garbage.py      pauses the garbage collector
observers.py    keeps the error of an observer from ending the training
patching.py     replaces an attribute for a while
reasons.py      why a step cannot complete, as types
stacks.py       lets the launcher ask a rank for its stacks
words.py        lists and times in a sentence
"""
