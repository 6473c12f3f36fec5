"""What the death and the return of a rank cost, by the size of the state: `python -m bench.recovery`."""
