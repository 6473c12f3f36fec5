"""A launcher or spare of a release that cannot take part is named in a log. 0.5.0 and 0.6.0 are stood in for."""

import json
from contextlib import closing
from unittest.mock import Mock

import pytest

import coxless
from coxless.launcher import identity
from coxless.launcher.auth_token import AuthToken, TokenMismatchError
from coxless.launcher.failover.finder import Finder
from coxless.launcher.failover.voter import Standing, Voter
from coxless.launcher.placement import nodes, spares
from coxless.launcher.records import Announcement, decoded
from coxless.launcher.wire import Wire
from tests.impl.launcher.test_rendezvous import ENDPOINT, job  # noqa: F401

TOKEN, HERE = AuthToken(b"a1" * 32), "127.0.0.1"


def old_key(beat, token="0badcafe"):
    """What those releases write under a node rank, or as a spare."""
    return f"4 3 {token}_met {beat} oldhost"


def callee(wire):
    return Mock(member="callee", address=HERE, port=wire.port, secret=wire.secret)


def test_the_announcement_turns_an_old_spare_away_by_the_name_of_the_release():
    line = identity.line_of("/work", "train.py", ["--lr", "1"], "/saved")
    for lines in ([line], [line, line]):
        announced = decoded(Announcement, json.dumps(Announcement.of(1, identity.identity_of(lines))))
        assert f"release of coxless, which is {coxless.__version__}" in identity.refusal(announced.identity, line)
        assert announced.of_the_lines == identity.identity_of(lines)


def test_the_job_names_a_live_spare_of_an_old_release_once(clock, job, caplog):  # noqa: F811
    job.store[nodes.key_of(5)] = old_key(7, "dead")
    with job.met(0):
        for beat in range(12):
            job.store[nodes.key_of(4)] = old_key(beat)
            job.store[nodes.key_of(6)] = str(nodes.Launcher(4, 3, "new", beat, "newhost"))
            clock.sleep(1)
    (warning,) = caplog.messages
    assert "a spare can never take over: the one on oldhost has release 0.6.0 or an earlier one" in warning


def test_a_spare_ends_if_the_job_has_an_old_release(clock, job):  # noqa: F811
    def beat():
        for count in range(8):
            job.store.update({nodes.key_of(node): old_key(count) for node in range(4)})
            clock.sleep(1)

    clock.spawn(beat)
    assert job.seconds_until(ValueError, "job on oldhost has release 0.6.0 or an earlier one", 4) < 5


def test_one_old_launcher_does_not_cost_the_job_its_spare():
    me = nodes.Launcher.here(4, 3)
    spares.check_release(me, spares.Sight({0: old_key(1), 1: str(me)}, {0: old_key(2), 1: str(me)}))


@pytest.mark.parametrize(("token", "why"), [(None, "no token, or a release"), (AuthToken(b"other"), "another token")])
def test_a_job_with_a_token_names_each_refused_caller_once(caplog, token, why):
    with closing(Wire(HERE, Mock(), 5.0, TOKEN)) as own, closing(Wire(HERE, Mock(), 5.0, token)) as caller:
        for _ in range(2):
            with pytest.raises(TokenMismatchError):
                caller.call(callee(own), {"request": None}, bool)
    (warning,) = caplog.messages
    assert warning.startswith(f"a launcher at {HERE} is refused: it has {why}")


@pytest.mark.parametrize("token", [TOKEN, None])
def test_a_newcomer_names_a_job_of_an_old_release_once(caplog, token):
    def listen(*arguments):
        return Wire(*arguments, token)

    with closing(Wire(HERE, Mock(), 5.0)) as old, closing(Voter("me", HERE, None, Standing, listen)) as voter:
        old._answered = lambda call: ({"reply": ["of 0.5.0"]} if "request" in call else {"error": "'request'"}, ())
        finder = Finder(voter, ENDPOINT, "", (), refused=Mock())
        assert [finder.through_peers([callee(old)]) for _ in range(2)] == [None, None]
    assert caplog.messages == [finder.refusal] and f"at {HERE} has a release that cannot work" in finder.refusal


def test_a_job_without_a_token_names_an_old_newcomer_once(caplog):
    with closing(Voter("me", HERE, None, Standing)) as voter, closing(Wire(HERE, Mock(), 5.0)) as old:
        for call in ({"joins": ""}, {}, {}):
            with pytest.raises(ConnectionError, match="belongs to no job"):
                old.call(voter.me, {"request": None, "replaces": "none", **call}, bool)
            assert len(caplog.messages) == (not call)
    assert "release of coxless before 0.6.0" in caplog.text
