"""A model that treats some size differently is not proved, whether that is at the 4th rank or at the 400th."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import coxless_model
from coxless_model.proof.solving.examples import has_small_example
from coxless_model.proof.solving.solvers import ProofStatus, ask
from coxless_model.proof.ties.refinement import questions
from coxless_model.proof.ties.source import MODULES, source_of
from coxless_model.proof.ties.symbols import Refused

ARRIVED, HEARTBEAT = "read_arrived", "read_heartbeat"
VOTES = "for member in continuing)"
WAITS = "if p.beating or not enough"
MISSING = "if m not in present and"
LOOP = "    for member in p.unheard:\n        yield from ask_about(setting, p, member)\n"
ASK = "yield from ask_about(setting, p, member)"
BEATS = 'beats = beat == "beating"'
SLICE, SIZE, RANK = "a slice or an index", "compares a size with the constant", "a rank (with|and) the constant"
DEPENDENT = "its loop over members is not of the form"


def changed(old: str, new: str) -> dict[str, str]:
    (module,) = (each for each in MODULES if old in source_of(each))
    assert source_of(module).count(old) == 1
    return {module.__name__: source_of(module).replace(old, new)}


# fmt: off
REFUSED = {
    "close: three votes": (HEARTBEAT, VOTES, "for member in continuing[:3])", SLICE),
    "close: 399 votes": (ARRIVED, VOTES, "for member in continuing[:399])", SLICE),
    "close: all but the last vote": (HEARTBEAT, VOTES, "for member in continuing[:-1])", SLICE),
    "close: not rank 3": (HEARTBEAT, VOTES, "for member in continuing if member.rank != 3)", RANK),
    "close: ranks below 39": (HEARTBEAT, VOTES, "for member in continuing if member[0] < 39)", RANK),
    "close: ranks in a tuple": (HEARTBEAT, VOTES, "for member in continuing if member.rank not in (39,))", RANK),
    "close: ranks in a set": (HEARTBEAT, VOTES, "for member in continuing if member.rank not in {39})", "`Set`"),
    "close: ranks in a dict": (HEARTBEAT, VOTES, "for member in continuing if member.rank not in {39: 1})", "hashes"),
    "close: every 40th rank": (HEARTBEAT, VOTES, "for member in continuing if member.rank % 40)", "`Mod`"),
    "close: a rank as a truth value": (HEARTBEAT, VOTES, "for member in continuing if member.rank)", "branches on"),
    "close: a rank as text": (HEARTBEAT, VOTES, "for member in continuing if str(member.rank) != '39')", "`str`"),
    "close: is": (HEARTBEAT, VOTES, "for member in continuing if member.rank is not p.k)", "`is` with"),
    "close: enumerate": (HEARTBEAT, VOTES, "for i, member in enumerate(continuing) if i != 39)", "`enumerate`"),
    "close: zip": (HEARTBEAT, VOTES, "for member, _ in zip(continuing, range(40)))", "`range`"),
    "close: index": (HEARTBEAT, VOTES, "for member in continuing if continuing.index(member) < 40)", "`.index`"),
    "close: many vote ok": (HEARTBEAT, VOTES, f"{VOTES} or len(candidates) > 40", SIZE),
    "close: many wait, which is safe": (HEARTBEAT, WAITS, f"{WAITS} or len(candidates) == 400", SIZE),
    "close: a large job waits": (HEARTBEAT, WAITS, f"{WAITS} or setting.ranks > 40", SIZE),
    "close: 40 more": (HEARTBEAT, ">= setting.min_ranks", ">= setting.min_ranks + 40", "computes with a size"),
    "close: a long queue": (HEARTBEAT, WAITS, f"{WAITS} or p.queue[40:]", SLICE),
    "close: many suspected": (HEARTBEAT, WAITS, f"{WAITS} or p.suspected[40:]", SLICE),
    "close: only on values": (HEARTBEAT, WAITS, f"{WAITS} or isinstance(flags, dict) and flags[40:]", "`isinstance`"),
    "close: islice": (
        HEARTBEAT, "    committed = bool(",
        "    from itertools import islice\n    continuing = list(islice(continuing, 40))\n    committed = bool(",
        "`ImportFrom`",
    ),
    "close: the refusal is caught": (
        HEARTBEAT, "    committed = bool(",
        "    try:\n        continuing = continuing[:40]\n    except Exception:\n        pass\n    committed = bool(",
        "`Try`",
    ),
    "close: a generator is read twice": (
        HEARTBEAT, "[member for member in names(p.members or ()) if member in candidates]",
        "(member for member in names(p.members or ()) if member in candidates)", "not read at once",
    ),
    "read_arrived: three signatures": (ARRIVED, "PROBE else v\n", "PROBE else v[:3]\n", SLICE),
    "read_arrived: 40 missing": (ARRIVED, "unheard=missing)", "unheard=missing[:40])", SLICE),
    "read_arrived: rank 39 is not missed": (ARRIVED, MISSING, f"{MISSING} m.rank != 39 and", RANK),
    "read_arrived: many have signed": (ARRIVED, "q if missing and", "q if missing and len(present) < 40 and", "twice"),
    "read_arrived: rank 3 closes at once": (ARRIVED, "q if missing and", "q if missing and rank != 3 and", RANK),
    "read_heartbeat: three are asked": (HEARTBEAT, "member in p.unheard:", "member in p.unheard[:3]:", SLICE),
    "read_heartbeat: the rest is cut": (HEARTBEAT, "other in p.unheard if", "other in p.unheard[:40] if", SLICE),
    "read_heartbeat: rank 39 is silent": (HEARTBEAT, BEATS, f"{BEATS} and member.rank != 39", RANK),
    "read_heartbeat: many are silent": (HEARTBEAT, BEATS, f"{BEATS} and len(p.suspected) < 40", SIZE),
    "read_heartbeat: a counter": (
        HEARTBEAT, LOOP,
        f"    n = 0\n    for member in p.unheard:\n        n += 1\n        if n < 40:\n            {ASK}\n",
        DEPENDENT,
    ),
    "read_heartbeat: a counter of moves": (
        HEARTBEAT, LOOP,
        "    n = 0\n    for move in inner(setting, p):\n        n += 1\n        if n < 40:\n            yield move\n"
        f"def inner(setting, p):\n{LOOP}",
        DEPENDENT,
    ),
    "read_heartbeat: a slice of moves": (
        HEARTBEAT, LOOP, f"    yield from tuple(inner(setting, p))[:40]\ndef inner(setting, p):\n{LOOP}", "a generator",
    ),
    "read_heartbeat: a late closure": (
        HEARTBEAT, LOOP,
        "    def ask():\n        yield from ask_about(setting, p, member)\n"
        "    for member in p.unheard:\n        yield from ask()\n",
        DEPENDENT,
    ),
    "worst": (HEARTBEAT, "frozenset(signatures)", "frozenset(signatures[:40])", SLICE),
    "newest": (HEARTBEAT, ".values())", ".values())[:40]", SLICE),
    "newest_by_rank: unsorted": (HEARTBEAT, "in sorted(members)}", "in members}", "depend on the order"),
    "names": (HEARTBEAT, "listed.member for listed in members)", "listed.member for listed in members[:400])", SLICE),
    "newer": (ARRIVED, "one.rank == other.rank and", "one.rank == other.rank < 39 and", RANK),
    "newest_of_my_rank": (ARRIVED, "in others if", "in sorted(others)[:40] if", SLICE),
    "at_barrier": (ARRIVED, "    return p._replace(**{", "    return p._replace(wrote=p.wrote[:40], **{", SLICE),
    "Setting.guards": (HEARTBEAT, "guard not in self.missing", "len(self.missing) < 40", "`Setting.guards`"),
    "Member.__eq__": (
        HEARTBEAT, "nonce: int\n", "nonce: int\n    def __eq__(self, other): return self.rank == 39\n", "method",
    ),
    "Indexed": (HEARTBEAT, "return frozenset(self)", "return frozenset(self[:4000])", "`Indexed` is taken for a tuple"),
    "a decorator": (HEARTBEAT, "def close(", "@constantly\ndef close(", "a decorator"),
    "a replacement": (HEARTBEAT, "def write_members(", "close = constantly(close)\ndef write_members(", "is imported"),
}
# fmt: on


@pytest.mark.slow
@pytest.mark.long_after_first
@pytest.mark.parametrize(("step", "old", "new", "reason"), REFUSED.values(), ids=REFUSED)
def test_what_depends_on_a_size_is_refused_with_its_line(step: str, old: str, new: str, reason: str) -> None:
    with pytest.raises(Refused, match=reason) as refused:
        list(questions(steps=(step,), changed=changed(old, new)))
    assert "\n  spec/" in str(refused.value)


@pytest.mark.long
@pytest.mark.parametrize("field", ["generation=len(candidates), iteration=p.k + 1", "iteration=len(candidates)"])
def test_a_size_that_ends_up_in_the_proposal_is_refused(field: str) -> None:
    source = changed("iteration=p.k + 1, epoch=epoch", f"{field}, epoch=epoch")
    with pytest.raises(Refused, match="leaves a process with a field of another type"):
        [each.written() for each in questions(steps=(HEARTBEAT,), changed=source)]


THREE = "any(any(any(a != b and b != c and a != c for c in {0}) for b in {0}) for a in {0})".format
"""There are three, said without a number."""
WRITES, WAIT, ASKS = "goes on to write_members", "goes on to await_full", "goes on to read_heartbeat"
# fmt: off
REFUTED = {
    "close: more than min_ranks": (HEARTBEAT, ">= setting.min_ranks", "> setting.min_ranks", WAIT),
    "close: three wait, which is safe": (HEARTBEAT, WAITS, f"{WAITS} or {THREE('candidates')}", WAIT),
    "close: three vote ok": (HEARTBEAT, VOTES, f"{VOTES} or {THREE('continuing')}", WRITES),
    "close: not the last vote": (
        HEARTBEAT, "    committed = bool(",
        "    last = max(continuing, default=None)\n"
        "    continuing = [m for m in continuing if last is None or m != last]\n"
        "    committed = bool(",
        WRITES,
    ),
    "close: a full job votes ok": (HEARTBEAT, VOTES, f"{VOTES} or len(candidates) == setting.ranks", WRITES),
    "worst: f outweighs j": (HEARTBEAT, '"j" if (member, "j") in said else "f" if (member, "f")',
                             '"f" if (member, "f") in said else "j" if (member, "j")', WRITES),
    "read_arrived: three do not sign again": (
        ARRIVED, "if me not in present and", f"if me not in present and not {THREE('present')} and", ASKS,
    ),
    "read_heartbeat: three are not asked": (
        HEARTBEAT, "    op = (\"read\", (\"heartbeat\"",
        f"    if {THREE('p.unheard')}:\n        return\n    op = (\"read\", (\"heartbeat\"", "never no move",
    ),
    "read_heartbeat: three are not suspected": (
        HEARTBEAT, "(*p.suspected, member))))", f"(*p.suspected, member))) if not {THREE('p.suspected')} else ())",
        ASKS,
    ),
}
# fmt: on


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(("step", "old", "new", "outcome"), REFUTED.values(), ids=REFUTED)
def test_what_symbols_understand_the_solver_refutes(step: str, old: str, new: str, outcome: str) -> None:
    """This also shows that the paths through `close` are not proved because their conditions contradict themselves."""
    asked = [each for each in questions(steps=(step,), changed=changed(old, new)) if each.conjunct.startswith(outcome)]
    scripts = (each.written().smt2 for each in asked)
    assert any(
        ask("z3", smt2, 0.2).verdict is not ProofStatus.PROVED and has_small_example(smt2, 1) for smt2 in scripts
    )


@pytest.mark.long
def test_a_change_that_keeps_the_meaning_is_still_proved() -> None:
    same = changed(f'all(flags[member] == "o" {VOTES}', f'not any(flags[member] != "o" {VOTES}')
    asked = [each.written().smt2 for each in questions(steps=(HEARTBEAT,), changed=same)]
    assert {ask("z3", smt2, 5).verdict for smt2 in asked} == {ProofStatus.PROVED}


@pytest.mark.long
def test_prove_fails_on_a_copy_of_the_model_that_ignores_the_fourth_vote(tmp_path: Path) -> None:
    copy = shutil.copytree(Path(coxless_model.__file__).parent, tmp_path / "coxless_model")
    (source,) = changed(VOTES, "for member in continuing[:3])").values()
    (copy / "spec/hardened.py").write_text(source, encoding="utf-8")
    command = [sys.executable, "-c", "from coxless_model.cli.prove import prove; prove()"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | {"COLUMNS": "200"}, capture_output=True, text=True)
    assert done.returncode == 1
    assert "it takes a slice or an index of a list of members" in done.stdout
    assert "for member in continuing[:3])" in done.stdout
    assert "hardened: not proved" in done.stdout
