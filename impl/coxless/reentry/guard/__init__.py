"""Torch's own process groups for one entry, with waits that end when a rank is lost. Start with `groups.py`."""
