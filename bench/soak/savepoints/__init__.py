"""The third part of the soak: a script with `coxless.track` and without the decorator, under `coxless run`.

`script` is the training, `run` launches it and injects the faults, and `checks` compares the script's log with the
unmodified script's and with the launcher's events.
"""
