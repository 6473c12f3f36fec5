"""A write without a reply may be lost with its connection. Only a later read of another rank shows that."""

import pytest

from coxless.protocol import keys
from coxless_traces.validate.verdict import validate
from tests.traces.report.small_run import write

GENESIS = "c1 59830ebcecc0e921 0 0 0 1 -"
SIGNATURES = ("0.1-a0.j,", "1.1-a1.j,")


def op(step, operation, arguments, reply, at):
    return {"t": "op", "s": step, "o": operation, "a": arguments, "r": reply, "b": at, "e": at + 1}


def joins(rank, at):
    proposed = GENESIS.replace("921", "922") if rank else GENESIS
    return [
        {"t": "start", "rank": rank, "world_size": 3, "min_ranks": 1, "nonce": f"a{rank}", "b": at},
        op("take_incarnation", "Add", [keys.incarnation(rank), 1], 1, at + 2),
        op("create_register", "CompareSet", [keys.REGISTER, "", proposed], GENESIS, at + 4),
        signs(rank, at + 6),
    ]


def signs(rank, at):
    return op("sign", "Append", [keys.arrived(0), SIGNATURES[rank]], None, at)


def reads(signed, at):
    return op("read_arrived", "Read", [keys.arrived(0)], signed, at)


@pytest.mark.parametrize(
    ("broke", "shown", "holds"), [(True, False, True), (True, True, True), (False, True, True), (False, False, False)]
)
def test_a_signature_may_be_missing_only_if_its_connection_broke(tmp_path, broke, shown, holds):
    """Rank 0 signs, and signs again if its connection breaks. In between, rank 1 signs and reads."""
    seen = SIGNATURES[0] * shown + SIGNATURES[1]
    after = [reads(SIGNATURES[0], 8)]
    if broke:
        after = [
            {"t": "broken", "s": "read_arrived", "o": "Read", "a": [keys.arrived(0)], "b": 8, "e": 9},
            op("read_register", "Read", [keys.REGISTER], GENESIS, 40),
            signs(0, 42),
            reads(seen + SIGNATURES[0], 44),
        ]
    write(tmp_path / "rank0.1.1.jsonl", *joins(0, 0), *after, {"t": "left", "b": 50})
    write(tmp_path / "rank1.2.1.jsonl", *joins(1, 20), reads(seen, 28), {"t": "left", "b": 50})
    verdict = validate(tmp_path)
    assert verdict.word == ("admitted" if holds else "rejected"), verdict
