"""Private helpers of savepoints. Those that `DataParallel` needs too are in `coxless._internal`.

pytorch/        wraps private APIs of torch
introspection/  tells the user's code and values from a library's
numbers.py      trees of constants, arrays and generators, and plain.py small values that launches compare
clocks.py       recognizes the reading of a clock
allocation.py   new tensors that are quick to fill
observers.py    keeps the error of an observer from ending the training
"""
