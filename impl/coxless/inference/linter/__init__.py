"""Names the state that `--state explicit` would lose, during `--drill`. It saves and changes nothing.

layer.py    follows the loops, and reports to the launcher
watches.py  what one loop has changed
advice.py   says what to add to the script
"""
