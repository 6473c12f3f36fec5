"""Detects and reports a child process that trains without the protection of `--savepoints`.

Each Python below the launcher imports `startup/sitecustomize.py`. At its first optimizer step it sends one of the texts
of `advice` through `reports`. So a child that does not train is never named, whatever its command is.

Patches:
    - An entry in `PYTHONPATH`, with `--savepoints`: a child Python gets a `sitecustomize`, which also runs yours, and a
      hook on optimizers that reports unprotected training.
"""
