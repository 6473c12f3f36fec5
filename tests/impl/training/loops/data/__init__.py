"""Tests of `coxless.training.data` that need no crew."""
