"""Mutation testing with a random sample. Unlike those of the catalogue, its mutants do not come with a test.

areas.py             the files, and the tests that judge them
population.py        Cosmic Ray's mutants of these files
probes.py            which tests reach a mutant
sandbox.py           runs tests in namespaces, and notices hangs
trials.py            tries mutants on a copy of one commit
hypothesis_judge.py  `coxless hypothesis --target tcp` in place of the gate's tests
report.py            the score
equivalent.toml      survivors that change no behaviour, with the reasons
"""
