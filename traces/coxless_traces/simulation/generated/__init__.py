"""Training scripts that Hypothesis writes, run on the real `DataParallel` and compared with plain torch.

`coxless hypothesis training --target tcp` runs the search. For each example:

1. program.py draws a `Program`: a set-up, loops and faults, from vocabulary.py and broken_rules.py.
2. source.py turns it into a script. That text is what runs, and what a failure prints.
3. simulated.py runs the script on simulated ranks, and injects the faults that it names.
4. history.py has what those ranks saw, and who took part in each update.
5. reference.py runs the same script without faults on plain torch, with those participants.

Each value has to be that of plain torch. A script that breaks a rule may be refused instead, before a wrong update and
with its state saved. A sound one gets no refusal, and no warning of a mistake (warned.py).

watched.py reads the values in both runs, and search.py drives Hypothesis. The reference imports nothing of the library.
It takes three things from the simulated run: the participants, the order of the samples, and the states of the random
generators. `History` checks the last two against what the manual promises of them. Below float64 it also takes the
rounding of each mean gradient, if that is close to its own. So the weights are compared as sharply as in float64.

A sharded model runs on the real FSDP2. real.py runs such scripts on real processes too.
"""
