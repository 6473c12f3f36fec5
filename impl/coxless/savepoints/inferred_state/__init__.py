"""Finds and saves training state that the script has not passed to `track`. `--state explicit` does not use it.

plugin.py    the classes for the extension points in `rank/extensions`. Start here
layer.py     adds the inferred state to each savepoint
parts/       the kinds of inferred state, each as a part of a savepoint
variables/   finds, saves and restores what a loop changes
script/      reads the script's source, bytecode and frames
linter/      names what explicit state would lose, for `--drill`
data.py      the state within loaders and their workers
generators.py  quick reads of the global RNG states
handlers.py  the variables that signal handlers assign
"""
