"""Tests of torch's CUDA build, on real GPUs or on a stand-in for them. See docs/limits.md.

The process of pytest does not use CUDA. Each test starts an ordinary CUDA script from `scripts`.
"""
