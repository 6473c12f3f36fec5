"""Divergence checks: digests of the weights, and which part of them is compared at which position."""
