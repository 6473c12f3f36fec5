"""Detects ranks whose weights have diverged: computes digests, and chooses which weights to compare at each step."""
