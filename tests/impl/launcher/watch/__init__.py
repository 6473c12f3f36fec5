"""Tests of what the supervisor learns from the store."""
