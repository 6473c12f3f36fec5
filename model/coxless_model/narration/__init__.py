"""Describes the steps of each model in English, for pictures, tables and error messages.

step.py         `Step` and `Narration`, and the default descriptions for any model
protocol.py     the library's protocol and the naive one, with words.py, knowledge.py and lanes.py
failover.py     the election of a new store
moves.py        the model of the fence, for a store that moves
hosts.py        the model of a crew whose members are hosts with several ranks
properties.py, faults.py
                the names of the properties, the faults and the rare situations
values.py       formats Python values for use in a sentence
"""
