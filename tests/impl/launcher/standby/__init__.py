"""Restarts from a standby."""
