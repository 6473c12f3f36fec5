"""Tests of the naive protocol."""
