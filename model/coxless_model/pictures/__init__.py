"""Pictures of traces: who asked the store for what, what came back, and what each process knew then.

Start with `scene.py`, which says what there is to draw. `svg.py`, `page.py` and `mermaid.py` draw it.
The words of the steps are those of `narration`.
"""
