"""The decisions of a job on several machines, at sizes that the model does not search."""
