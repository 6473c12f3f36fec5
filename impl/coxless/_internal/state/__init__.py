"""Helpers that save and restore parts of a training state, shared by savepoints and `DataParallel`.

values.py               plain values of the script
buffers.py, scaler.py   restore a buffer and a gradient scaler
placement.py            which tensors belong on the device
changes.py              decides which edits of the user apply at a resume
hyperparameters.py      does that for optimizers and schedulers
schedules.py            the learning rate and the position of a scheduler that the user has edited
dataset_fingerprint.py  compares datasets without loading a sample
"""
