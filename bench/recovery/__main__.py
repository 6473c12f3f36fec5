"""`python -m bench.recovery`."""

from bench.recovery.supervised import main

main()
