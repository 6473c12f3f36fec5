"""Who may choose the next term, and what the user is told otherwise."""

from itertools import chain, combinations, product

import pytest

from coxless.launcher.failover.election import Role, Survey, Wait, decide
from coxless.launcher.failover.terms import WITNESS, Peer, Replacement, Roster, Term, is_quorum


def peers(names, ranks=None):
    return tuple(Peer(name, f"host-{name}", ranks=(ranks or {}).get(name, 8)) for name in names)


def term(names="abc", least=1, folder=False, ranks=None):
    """The first machine has the store. least: in machines."""
    return Term(
        "a", "host-a:29400", "", "a", peers(names, ranks), roster=Roster("crew", "g", 5, 8 * least, "job" * folder)
    )


def survey(of, side, overdue=9.0, folder=False, **more):
    """As the first machine of this side sees it."""
    answers = dict.fromkeys(side, Role.CANDIDATE) | ({WITNESS: Role.BYSTANDER} if folder else {})
    return Survey(of, side[0], answers, overdue, **more)


def crew(of, names):
    return of.roster._replace(digest=names), peers(names)


def test_any_two_quorums_intersect_also_with_a_spare_as_the_host():
    for size, least, folder, hosts_ranks in product(range(1, 7), range(1, 7), (False, True), (0, 8, 24)):
        each = term("abcdef"[:size], least, folder, {"a": hosts_ranks})
        assert is_quorum(each, each.members)
        for side in chain.from_iterable(combinations(each.acceptors, count) for count in range(size + 1)):
            assert not (is_quorum(each, side) and is_quorum(each, {*each.acceptors} - {*side})), (each, side)


@pytest.mark.parametrize("folder", [False, True], ids=["no folder", "a folder that hangs"])
def test_the_first_of_the_others_takes_the_store_at_once_and_the_second_gives_it_time(folder):
    old = term(least=2, folder=folder)
    new, forced_by = decide(survey(old, "bc", overdue=0.0))
    assert (new.host, new.members, new.generation, new.position, forced_by) == ("b", ("b", "c"), 1, (0, 1), set())
    assert not new.admits(old.roster) and not new.admits(Roster())
    assert decide(survey(old, "cb", overdue=0.0)) == Wait()
    assert decide(survey(old, "cb", overdue=0.5)).value.host == "c"


@pytest.mark.parametrize(("names", "side"), [("abc", "a"), ("abc", "c"), ("ab", "b")])
def test_a_minority_with_the_folder_lets_the_others_go_first_for_at_most_one_timeout(names, side):
    old = term(names, folder=True)
    seen = survey(old, side, folder=True, crew=crew(old, side) if side == "a" else None)
    assert decide(seen._replace(overdue=0.4)) == Wait()
    assert decide(seen._replace(overdue=1.0)).value.members == (side,)


def test_a_term_is_forced_only_after_a_majority_has_had_the_time_to_record_its_own():
    old = term(least=3, folder=True)
    seen = survey(old, "a", folder=True, crew=crew(old, "axy"))
    assert decide(seen._replace(overdue=1.0)) == Wait()
    assert decide(seen).forced_by == {"a", WITNESS}


def test_the_machine_at_the_endpoint_breaks_a_tie_even_after_the_store_has_left_it():
    host, there = peers("ab")
    moved = term("ab", 2)._replace(voters=(host, there._replace(replaces=Replacement.SAME_ADDRESS)))
    assert decide(survey(moved, "b")).value.position == (0, 1)
    roster, (_, new) = crew(moved, "ax")
    assert "one of them at host-a:29400" in decide(survey(moved, "a", crew=(roster, (host, new)))).obstacle
    assert decide(survey(moved, "a", crew=(roster, (host, new._replace(replaces=Replacement.SAME_ADDRESS))))).forced_by


def test_a_new_host_admits_no_crew_of_newcomers_before_it_has_had_the_time_to_join():
    moved = decide(survey(term("ab", folder=True), "b", folder=True)).value
    roster, (host, *newcomers) = crew(moved, "bxy")
    seen = survey(moved, "b", overdue=0.0, folder=True, crew=(roster, (*newcomers, host._replace(ranks=0))))
    assert decide(seen) == Wait()
    assert decide(seen._replace(overdue=1.0)).value.members == ("x", "y", "b")
    assert decide(seen._replace(crew=(roster, (host, *newcomers)))).value.members == ("b", "x", "y")


def test_before_the_first_start_a_late_machine_is_no_replacement_for_a_side_with_a_quorum():
    def placed(**places):
        return tuple(Peer(name, ranks=8, first_rank=8 * place) for name, place in places.items())

    def step(voters, **more):
        old = term(least=2)._replace(voters=placed(a=0, b=1, c=2))
        return decide(survey(old, "a", has_state=False, crew=(old.roster._replace(digest="new"), voters), **more))

    for waiting in (placed(a=0, d=3), placed(a=0, x=1, d=3), placed(a=0, b=1, c=2, d=3)):
        assert step(waiting).obstacle.endswith("if they are gone, start their replacements")
    assert step(placed(a=0, x=1, y=2)).forced_by == step(placed(a=0, d=3), refusing=frozenset("b")).forced_by == {"a"}
