"""The simulated network services: a TCPStore, etcd and Gloo. `links.py` carries their messages."""
