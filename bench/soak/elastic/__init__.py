"""The second part of the soak: an elastic script under `coxless run --standby --checkpoint`, seen as a black box.

`script` is the training, `run` launches it and injects the faults, and `checks` compares it with the unmodified script.
"""
