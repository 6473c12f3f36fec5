"""Describes the steps of each model in English, for pictures, tables and error messages.

step.py         `Step` and `Narration`, and the narration of a model without words of its own
protocol.py     the store protocols, with words.py, knowledge.py and lanes.py
savepoints.py, mirrors.py, failover.py
                the models of jobs
hosts.py        a crew of hosts
properties.py, faults.py
                the names of the properties, the faults and the rare situations
values.py       Python values within a sentence
"""
