"""After a store loss a restarted rank outbids its predecessor, and the reply with its new number is lost."""

import json
from itertools import islice

import pytest
from click.testing import CliRunner

import coxless
from coxless.protocol import keys
from coxless.protocol.operations import ConnectionBroken
from coxless.stores.connection import Connection
from coxless.stores.server import start_server
from coxless_traces.cli.validate_command import validate as command
from coxless_traces.validate.verdict import validate
from tests.conformance.protocol.library_mutants import MUTANTS, apply
from tests.impl.crews import crew_of

pytestmark = pytest.mark.slow


def iterate(server, lose_store=False):
    """Run three iterations as a new process of the only rank, and return their numbers."""
    numbers = []
    with crew_of(server.address, 0, 1) as crew:
        for iteration in islice(crew.iterations(), 3):
            numbers.append(iteration.number)
            if lose_store and len(numbers) == 2:
                server.kill()
                server.start()
    return numbers


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A store that lists the rank's second process, and has lost the counter. The next renewal loses its reply."""
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path))
    with start_server() as server:
        iterate(server)
        iterate(server, lose_store=True)
        add, added = Connection.add, []

        def lossy(self, key, amount):
            reply = add(self, key, amount)
            added.append(key)
            if key == keys.incarnation(0) and added.count(key) == 2:
                raise ConnectionBroken("the reply is lost")
            return reply

        monkeypatch.setattr(Connection, "add", lossy)
        yield server


def renewals(folder):
    lines = [json.loads(line) for path in folder.glob("rank*.jsonl") for line in path.read_text().splitlines()]
    return [(line["t"], line.get("r")) for line in lines if line.get("s") == "renew_incarnation"]


def test_the_rank_takes_another_number_and_goes_on(server, tmp_path):
    assert iterate(server) == [7, 8, 9]
    assert renewals(tmp_path) == [("broken", None), ("op", 4)]
    verdict = validate(tmp_path)
    assert (verdict.word, verdict.void) == ("admitted", False)


def test_a_rank_that_gives_way_to_its_own_number_is_rejected_at_that_line(server, tmp_path, monkeypatch):
    """The releases up to 0.6.0 have this bug."""
    apply(next(each for each in MUTANTS if each.guard == "renew_again"), monkeypatch)
    with pytest.raises(coxless.SupersededError):
        iterate(server)
    done = CliRunner().invoke(command, [str(tmp_path)])
    assert done.exit_code == 1
    assert '"what":"SupersededError"}\nthere, the model could have gone on with:\n  renew_incarnation' in done.output
