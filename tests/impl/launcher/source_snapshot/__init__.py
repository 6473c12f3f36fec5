"""A restart runs the program that the launch began with."""
