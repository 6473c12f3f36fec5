"""Runs the naive protocol (a winner increments a counter) on a real store, to show the damage of each of its flaws.

Start with `protocol.py`.
"""
