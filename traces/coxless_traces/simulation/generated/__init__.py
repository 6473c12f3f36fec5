"""Training scripts that Hypothesis writes, run on the real `DataParallel` and compared with plain torch.

`coxless hypothesis training --target tcp` runs the search. For each example:

1. program.py draws a `Program`: a set-up, loops and faults, from the statements in vocabulary.py.
2. source.py turns it into a script. That text is what runs, and what a failure prints.
3. simulated.py runs the script on simulated ranks, and injects the faults that it names.
4. history.py has what those ranks saw, and who took part in each update.
5. reference.py runs the same script without faults on plain torch, with those participants.

watched.py reads the values in both runs, and search.py drives Hypothesis. The reference imports nothing of the library.
It takes three things from the simulated run: the participants, the order of the samples, and the states of the random
generators. `History` checks the last two against what the manual promises of them.

A sharded model runs on the real FSDP2. sharded.py runs such scripts on real processes too.
"""
