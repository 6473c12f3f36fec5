"""Implements the commands that need both the model and the library, such as `coxless replay` and `validate`."""
