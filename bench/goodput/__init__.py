"""Goodput under one schedule of kills: coxless beside torchrun with checkpoints, and beside torchft."""
