"""Runs a scenario on real processes, with real signals and clocks, and compares each iteration with the model's.

plan.py  turns the scenario into joins, kills and advances; refuses one whose result depends on a race
run.py   triggers the events in order, with the test kit
rank.py  the program that each rank's process runs
"""
