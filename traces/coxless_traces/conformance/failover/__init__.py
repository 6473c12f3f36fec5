"""The model of the store's failover in lockstep with the library's voters.

The voters and the checkpoint folder are real. Their sockets, and the threads that watch the store, do not run.
"""
