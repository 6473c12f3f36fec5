"""Draws a trace as a sequence diagram: each store request, its reply, and what each process knew then.

Start with `scene.py`, which says what there is to draw. `svg.py`, `page.py` and `mermaid.py` draw it.
The descriptions of the steps come from `narration`.
"""
