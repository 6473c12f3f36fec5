"""Mutation testing with a random sample. Unlike those of the catalogue, its mutants do not come with a test.

areas.py             the files, and the tests that judge them
population.py        Cosmic Ray's mutants of these files
probes.py            which tests reach a mutant
sandbox.py           runs tests in namespaces, and notices hangs
trials.py            tries mutants on a copy of one commit
hypothesis_judge.py  `coxless hypothesis --target tcp` in place of the gate's tests
training_judge.py    the same for `coxless hypothesis training --target tcp`
report.py            the score
equivalent.toml      survivors that change no behaviour, with the reasons

A mutant gets the tests that reach it, until their recorded CPU time exceeds `--cap` seconds. Near the cap, a verdict
can differ between two runs. A hang counts as a kill, and its limit leaves out the time spent waiting for a core. Each
killing test has to pass without a mutant, before and after the draw. bench/README.md has the results.
"""
