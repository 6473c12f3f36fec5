"""Runs a scenario on real processes, with real signals and clocks, and compares each iteration with the model's.

plan.py  turns the scenario's trace into events, or refuses it
run.py   brings the events about in their order, with the test kit
rank.py  what the process of a rank does
"""
