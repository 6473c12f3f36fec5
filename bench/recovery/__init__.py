"""The recovery from a crash: `python -m bench.recovery`, and the same under torchft."""
