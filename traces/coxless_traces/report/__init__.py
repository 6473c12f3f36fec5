"""Implements `coxless report`, which renders a recorded run as an HTML page.

`lines.py` reads the files. `turns.py` says what each process did in each iteration, and `waits.py` for whom the others
waited. `marks.py` has what went wrong, with `deaths.py`, and `recoveries.py` what each recovery took.
`faults.py` adds up their cost, and `gaps.py` says what the recording lacks. `page.py` puts all of it into one HTML
file, and `notebook.py` shows this file in a notebook. A job with savepoints has no iterations of its ranks:
`savepoints/report.py` makes its page.

This folder may import the library, the model, and the folders `recordings` and `validate`.
"""
