"""What the proof says nothing about, and what it takes for granted. `coxless prove` prints the former."""

OUTSIDE: dict[str, str] = {
    "the loss of the store's data": "What the ranks restore depends on who is still alive.",
    "progress (L1, L2)": "Of L2 it is proved that no decision overlooks a joiner that has raised attention.",
    "whom an eviction removes (S9, L4)": "The proof allows any suspicion, so S1 to S8 hold with evictions.",
    "a store that stays small (L3)": "It is proved that no key is deleted too early, not that each is deleted.",
    "the model's store, environment and ghost": (
        "The proof has its own text for the store, the faults, the scheduling and the properties. `coxless refinement` "
        "compares it with the model's, for two or three ranks."
    ),
    "the library's conformance to the model": (
        "The library replays the model's transitions, and its `close` is compared with the model's on random barriers "
        "of up to 200 members."
    ),
}
"""What is not proved but checked within bounds -> why, or what there is in its place."""

ASSUMED: dict[str, str] = {
    "writes": "The store applies writes atomically and in one order, or not at all.",
    "reads": "A read may be stale, but no older than the last reply to the same process.",
    "names": "Two processes of a rank never get the same incarnation number.",
    "lists": "The digest that names a list has no collisions.",
    "the count": (
        "A full count means that every member was counted. It is proved that only members are counted, each once."
    ),
    "the steps": "The invariant is proved of relations, which the model's step functions are proved to refine.",
    "collections": (
        "Python's tuples, sets and dictionaries mean the same as the formulas for them. So does `Indexed`, a tuple "
        "with a fast `in`, whose text must not change."
    ),
}
"""What the proof rests on."""

TIED = (
    "The step functions of the model ran on lists of any size, with `read_arrived`, `read_heartbeat`, `close` and "
    "their helpers. Trusted: Python's own collections, and `Indexed` of spec/values.py, whose text is unchanged."
)
"""What `coxless prove` says of the model when all is proved."""
