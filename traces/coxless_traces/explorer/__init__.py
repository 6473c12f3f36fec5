"""Repeats the steps of `coxless explore` on a real store, so that the page can show the store beside the model."""
