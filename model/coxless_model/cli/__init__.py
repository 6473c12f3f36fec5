"""The commands `coxless check`, `mutants`, `trace` and `verify`.

Start with `commands.py`. `help_pages.py` fits their help to the chosen model. May import everything in the model.
"""
