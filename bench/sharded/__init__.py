"""Sharded replicas on `DataParallel`, beside plain HSDP and torchft."""
