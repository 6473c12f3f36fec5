"""What the proof says nothing about, and what it takes for granted. `coxless prove` and the documents print this."""

OUTSIDE: dict[str, str] = {
    "the loss of the store's data": (
        "The proof is about a store that keeps what it holds. What the ranks restore after a loss depends on who is "
        "still alive. The search covers it within bounds."
    ),
    "progress (L1, L2)": (
        "The proof says that nothing wrong happens, not that something happens. It shows of L2 that no decision "
        "overlooks a joiner that has raised attention. The search checks within bounds that every fair run goes on."
    ),
    "whom an eviction removes (S9, L4)": (
        "To the proof an eviction is a suspicion, and it allows any suspicion: so S1 to S8 hold with evictions. That "
        "the last holder stays, and that a cut link fails only one iteration, is checked within bounds."
    ),
    "a store that stays small (L3)": (
        "The proof shows that no key is deleted too early. That each is deleted at some time is checked within bounds."
    ),
    "the model's store, environment and ghost": (
        "The proof has its own text for the store's operations, the faults, the choice of the next step and the "
        "guarantees. `coxless refinement` and the tests compare it with the model's, with two or three ranks."
    ),
    "the library's conformance to the model": (
        "The proof is about the model. The library replays the model's transitions, and its `close` is compared with "
        "the model's on random barriers of up to 200 members."
    ),
}
"""What is not proved -> why, and what there is in its place."""

ASSUMED: dict[str, str] = {
    "writes": "The store applies each write as a whole, one after the other, or not at all.",
    "reads": "A read may be answered with the past, but not from before the last reply to the same process.",
    "names": "Two processes of a rank never get the same incarnation number, since the store counts them.",
    "lists": "A list is named by its content (the library uses a digest), so one name never stands for two lists.",
    "the count": (
        "A barrier is complete when as many arrivals were counted as its list has members. The proof says `every "
        "member was counted`. Both are the same, since only members are counted, and each of them once. These two "
        "facts are proved: `counted`, and the step `count_in: counted twice`, which never happens."
    ),
    "the steps": (
        "The invariant is proved of relations. The model's own step functions run on symbolic values, and the solvers "
        "prove that each of their paths consists of these relations."
    ),
    "collections": (
        "On values the steps use Python's own tuples, sets and dictionaries, and on symbols formulas that are to mean "
        "the same. The one exception is `Indexed`, a tuple with a fast `in`: `coxless prove` refuses any change of its "
        "text."
    ),
}
"""What the proof rests on."""

TIED = (
    "The step functions of the model ran on lists of any size, with `read_arrived`, `read_heartbeat`, `close` and "
    "their helpers. Trusted: Python's own collections, and `Indexed` of spec/values.py, whose text is unchanged."
)
"""What `coxless prove` says of the model when all is proved."""
