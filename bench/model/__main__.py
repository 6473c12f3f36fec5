"""`python -m bench.model`. The work is in a module of its own, which the spawned processes can import."""

from bench.model.speed import main

main()
