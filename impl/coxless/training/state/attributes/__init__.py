"""What the modules of a model hold besides parameters and buffers: a flag, a temperature, a `config`, hooks.

held.py      which plain attributes are training state; their rollback, saving and loading
shallow.py   the attributes of one object at one moment, and a fast check of many for changes
values.py    which values can be saved, and in what form
wiring.py    the submodules, hooks and parameter objects of all modules at one moment
"""
