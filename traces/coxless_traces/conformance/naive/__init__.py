"""The naive protocol on a real store, to show the damage of each flaw.

Start with `protocol.py`.
"""
