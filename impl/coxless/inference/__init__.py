"""Finds and saves training state that the script has not passed to `track`. `--state explicit` does not use it.

plugin.py    what it plugs into `tracking/extensions`. Start here
layer.py     adds its parts to the engine
parts/       those parts
variables/   finds, saves and restores what a loop changes
script/      reads the script's source, bytecode and frames
linter/      names what explicit state would lose, for `--drill`
data.py      the state within loaders and their workers
generators.py  quick reads of the global RNG states
handlers.py  what signal handlers assign
"""
