"""An interactive web page on which a user steps through the model, goes back, and tries other steps.

Start with `tree.py`, the runs that were tried. `view.py` says what the page shows, and `server.py` serves it. May
import everything in the model but `cli`.
"""
