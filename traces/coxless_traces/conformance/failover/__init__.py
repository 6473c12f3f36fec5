"""Runs the library in lockstep with the model of store failover, in which machines elect a new host for the store.

The election is Paxos. Each launcher has a `Voter`, and the checkpoint folder is one more acceptor, the *witness*. The
voters and the folder are real. Their sockets, and the threads that watch the store, do not run.
"""
