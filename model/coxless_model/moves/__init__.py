"""A move of the protocol's store to a new, empty one, while the old one may live on with some of the ranks.

The launchers choose a sequence of terms (`coxless_model.failover`). Here that is one atomic action. A term names the
present store, and holds the *fence*: each set of members with which the job may go on. A rank needs a *permit* of its
store for each new set of members, and only the present store gets permits. Its first permit needs an *anchor* for each
of the fence's lists: a member that has signed in the new store, and so has left the old ones for good, or that is dead.
No step reads a clock.

fence.py      how a permit or a decision changes the fence. Start here
fencing.py    the model `fencing`: the fence alone, with each store taken for what S1 to S8 promise
moving.py     the model `moving`: the protocol's own steps on several stores, which the library replays
history.py    the properties G1 and G2, which both models check
"""
