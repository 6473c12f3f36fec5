"""Parts of a training state that savepoints and `DataParallel` both keep.

values.py               plain values of the script
buffers.py, scaler.py   restore a buffer and a gradient scaler
placement.py            which tensors belong on the device
hyperparameters.py      merges those that the user has changed before a resume
dataset_fingerprint.py  compares datasets without loading a sample
"""
