"""The comparison of library and model for the second way to train, savepoints.

conformance/  the launcher in lockstep with the models of one machine and of several
recordings/   reads what the launchers of a job have recorded
validate/     checks those recordings against the models
report.py     the report on a job
simulation/   whole launchers on a simulated network
"""
