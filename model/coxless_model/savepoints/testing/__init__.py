"""Scenarios and property tests for a job with savepoints. `coxless_model` exports their names."""
