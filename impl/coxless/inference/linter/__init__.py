"""Reports, during `--drill`, the state that a restart under `--state explicit` would lose. It only observes.

layer.py    follows the loops, and reports to the launcher
watches.py  what one loop has changed
advice.py   says what to add to the script
"""
