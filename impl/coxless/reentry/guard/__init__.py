"""Makes torch's process groups abortable during one call of an elastic function, so a lost rank causes no hang.

Start with `groups.py`.
"""
