"""Reads, writes and generates runs of the model: trace files, their configurations, and the corpus of failure traces.

Start with `itf.py`, the file format. May import `coxless_model.checker` and `coxless_model.spec`.
"""
