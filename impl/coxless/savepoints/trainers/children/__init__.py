"""Refuses a subprocess of the user's script that trains without the protection of `coxless run --savepoints`.

Each Python subprocess imports `startup/sitecustomize.py`. At its first optimizer step it sends one of the texts of
`advice.py` through `reports.py`. So a subprocess that does not train is never reported, whatever its command is.

No child is refused once a protected training has made a step. If the child runs with `python -I`, `-E`, `-S` or another
`PYTHONPATH`, there is only a warning at the end.

Patches:
    - An entry in `PYTHONPATH`, with `--savepoints`: a child Python gets a `sitecustomize`, which also runs yours, and a
      hook on optimizers that reports unprotected training.
"""
