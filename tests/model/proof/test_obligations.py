"""Every obligation of the proof is discharged, and none of them for nothing."""

from functools import partial
from itertools import groupby

import pytest
import z3

from coxless_model import proof
from coxless_model.cli.prove import all_obligations
from coxless_model.proof import obligations
from coxless_model.proof.logic import Not, Or
from coxless_model.proof.promises import OF_A_DECISION, OF_A_STATE, OF_A_STEP
from coxless_model.proof.scripts import ACTOR, Question, known_of_names, questions
from coxless_model.proof.solving.examples import has_small_example
from coxless_model.proof.solving.solvers import ProofStatus, ask
from coxless_model.proof.state import any_state
from coxless_model.spec.mutants import MUTANTS

EFFORT = 400_000
"""The most that z3 may do for one obligation, in its own unit. Unlike a time, it is the same on a busy machine. The
few that need more are asked as `coxless prove` asks them.
"""


def answers(those: list[str]) -> list[str]:
    """What z3 says to scripts that differ only in their last assertion. It reads the rest once."""
    places = [smt2.rindex("(assert ") for smt2 in those]
    asked = "".join(f"(push)\n{smt2[place:]}(pop)\n" for smt2, place in zip(those, places, strict=True))
    context = z3.Context()
    script = f"(set-option :rlimit {EFFORT})\n{those[0][: places[0]]}{asked}"
    return str(z3.Z3_eval_smtlib2_string(context.ref(), script)).split()


@pytest.mark.long
def test_every_obligation_is_discharged() -> None:
    whole = all_obligations(None)
    for action, those in groupby(whole, key=lambda each: each.action):
        asked = list(those)
        said = answers([each.smt2 for each in asked])
        hard = [each for each, answer in zip(asked, said, strict=True) if answer != "unsat"]
        open_ = [each.conjunct for each in hard if ask("z3", each.smt2, 5).verdict is not ProofStatus.PROVED]
        assert open_ == [], action
    assert len(whole) > 1500
    for each in whole[::7]:  # the shorter form takes nothing for given that the whole one does not
        assert set(each.shorter.split("(assert ")) - {""} <= set(each.smt2.split("(assert "))


CLOSE, WON = "read_heartbeat: close", "propose_same_epoch: won"
OPENED = {
    # The register.
    "compare_set": (WON, "S2 no gap"),
    "own_proposal": ("propose_same_epoch: taken for won", "record"),
    "raise_compare": ("raise_attention: raised", "S2 no gap"),
    "spare_the_register": ("clean_up: the register", "S2 no gap"),
    # Identity.
    "incarnation": ("take_incarnation", "arrivals"),
    "stand_down": ("check_incarnation: renew the number", "never"),
    "newest": (CLOSE, "proposal: S6 one of a rank"),
    "superseded": ("read_arrived", "closer_signed"),
    "incarnation_check": ("read_members: join", "joined"),
    # Founding.
    "founding": (CLOSE, "proposal: S3 enough"),
    "await_ranks": ("await_full: patience ran out", "timeouts"),
    "min_ranks": (CLOSE, "proposal: S3 enough"),
    # The count.
    "members_only": ("sign", "places"),
    "finish_step": (WON, "members"),
    "add_once": ("lose_connection: noticed, and arrives again", "counted_once"),
    "fresh_count": ("count_in", "counted"),
    "peek": ("await_barrier: complete", "full"),
    "timeout_decides_nothing": ("await_barrier: patience ran out", "members"),
    # Attention.
    "failure_attention": ("sign", "announced"),
    "attention_first": ("arrive: the step failed", "announced"),
    "look_after_full": ("await_barrier: complete", "fast"),
    "joiner_attention": ("sign", "promised"),
    "look_again": ("propose_new_epoch: attention was raised", "proposal: L2 not overlooked"),
    # The slow path.
    "listen": ("read_heartbeat: beating, and taken for silent", "closer_asked"),
    "heartbeats": (CLOSE, "proposal: S3 left out"),
    "own_clock": (CLOSE, "proposal: S3 left out"),
    "fresh_arrived": ("read_arrived", "closer_read"),
    "own_name": ("sign", "signatures"),
    # Lists and state.
    "content_addressed": ("read_members: take part", "members"),
    "state_in_epoch": (CLOSE, "proposal: S7 holders"),
    "tell_holders": (CLOSE, "proposal: S7 holders"),
    "drop_state": ("read_members: left out", "joiners"),
    "outdated_state": ("read_members: left out", "joiners"),
    "membership": ("read_members: take part", "members"),
    "train_listed": ("read_members: join", "places"),
    "commit": (WON, "S8 does not count"),
    "slow_commit": (CLOSE, "proposal: S8 does not count"),
    "votes": (CLOSE, "proposal: S8 counts"),
    "keep_vote": ("lose_connection: noticed", "members"),
    "somebody_voted": (CLOSE, "proposal: S8 counts"),
    # Clean-up.
    "spare_the_next": (WON, "cleaned"),
}
"""The guard that a mutant lacks -> a step, and what this step then no longer keeps."""


def test_every_mutant_that_breaks_a_safety_property_without_a_store_loss_is_there() -> None:
    unsafe = [each for each in MUTANTS if "S1" <= each.killed_by <= "S8" and "store_losses" not in each.budgets]
    assert {each.guard for each in unsafe} == OPENED.keys() - {"joiner_attention", "look_again"}


def the(guard: str | None, action: str, conjunct: str) -> Question:
    return next(each for each in questions(guard) if (each.action, each.conjunct) == (action, conjunct))


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("guard", OPENED)
def test_without_a_guard_an_obligation_is_open(guard: str) -> None:
    smt2 = the(guard, *OPENED[guard]).written().smt2
    if OPENED[guard][0] == CLOSE:  # z3 gives up on most of these. ties/test_promises.py has a run against each.
        assert answers([smt2]) != ["unsat"]
    else:
        assert has_small_example(smt2, seconds=1)


def test_the_docstring_of_the_proof_quotes_this_table_and_names_its_file() -> None:
    text = " ".join(str(proof.__doc__).split())
    for guard in ("attention_first", "compare_set", "content_addressed"):
        step, conjunct = OPENED[guard]
        assert f"{guard} {step} {conjunct}" in text
    assert "`OPENED` in `tests/model/proof/test_obligations.py`" in text


@pytest.mark.long
@pytest.mark.slow
def test_the_opposite_of_a_conclusion_cannot_be_proved() -> None:
    """It could, if what an obligation takes for given contradicted itself."""
    asked = the(None, WON, "S2 no gap")
    assert has_small_example(asked._replace(goal=lambda: Not(asked.goal())).written().smt2, seconds=1)


def test_a_mutant_outside_the_proof_is_an_error() -> None:
    with pytest.raises(ValueError, match="says nothing about what the guard 'restore_record' is for"):
        obligations("restore_record")


@pytest.mark.parametrize("name", [*OF_A_STATE, *OF_A_STEP])
def test_not_even_a_weakened_promise_holds_in_every_state(name: str) -> None:
    """So each of them needs the invariant, and says something. Weakened, it says nothing of the first iterations."""
    before = any_state()
    promise = (
        partial(OF_A_STATE[name], before)
        if name in OF_A_STATE
        else partial(OF_A_DECISION[name], before, ACTOR, before.next(ACTOR))
        if name in OF_A_DECISION
        else the(None, WON, name).goal
    )
    weakened = partial(Or, before.register_k() < 3, promise())
    assert answers([Question("", name, known_of_names(), weakened).written().smt2]) == ["sat"]
