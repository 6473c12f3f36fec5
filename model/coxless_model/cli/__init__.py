"""The commands `coxless check`, `mutants`, `trace` and `verify`.

Start with `commands.py`. May import everything in the model.
"""
