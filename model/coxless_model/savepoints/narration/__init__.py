"""Describes the steps of the two models of savepoints in English."""
