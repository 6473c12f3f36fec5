"""The guard around the process groups of an entry."""
