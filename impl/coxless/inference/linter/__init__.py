"""Names the state that `--state explicit` would lose, during `--drill`. It saves and changes nothing.

layer.py   watches the loops as the inference would
advice.py  says what to add to the script
"""
