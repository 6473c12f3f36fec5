"""A transformer whose replicas are sharded with FSDP2: train.py is the script, and demo.py kills one of its ranks."""
