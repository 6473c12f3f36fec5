"""Warns of the training state that a restart would lose because the script has not passed it to `track`.

It runs under `--state explicit` with `--drill`, which tests a resume by killing a rank. It only observes.

layer.py    follows the loops, and reports to the launcher
watches.py  what one loop has changed
advice.py   says what to add to the script
"""
