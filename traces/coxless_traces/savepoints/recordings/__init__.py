"""Reads the recordings of a job with savepoints: `jobs.py` one launcher's, and `launchers.py` joins several."""
