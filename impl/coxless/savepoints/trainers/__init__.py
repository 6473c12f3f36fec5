"""Savepoints for the Trainers of transformers and Lightning. Users import them from `coxless.integrations`.

transformers/, lightning/   one Trainer each. Each needs its pip extra
bootstrap.py                protects the stock Trainers of an unmodified script, for `coxless run --savepoints`
unprotected.py, children/   warn of a script or a child process that trains without savepoints
"""
