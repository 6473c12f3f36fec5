"""The version of coxless. The build reads it from here, and CONTRIBUTING.md says when each value changes."""

__version__ = "0.9.0"

OLDEST_PEER = "0.9.0"
"""The oldest release whose ranks can share a job with this one's. Ranks that differ in it refuse each other."""
