"""What a simulated process talks to: a TCPStore, an etcd, and its peers in Gloo. `links.py` carries the messages."""
