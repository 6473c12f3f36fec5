"""Replays the models of savepoints on the library: `machine/` for one machine, `mirrors/` for several."""
