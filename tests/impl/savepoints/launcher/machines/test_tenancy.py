"""With --store, a launcher that was away stays out of a job that has started there meanwhile."""

import signal
import time
from contextlib import closing

import pytest

from coxless.errors import OtherRunError, StoreUnreachableError
from coxless.launcher.dead_marks import connection_to
from coxless.launcher.identity import identity_of, line_of
from coxless.launcher.tenancy import Tenancy, Tenant, is_foreign
from coxless.stores.listening import bind, listen
from coxless.stores.server import start_server
from tests.impl.savepoints.jobs import unmodified

LINE = line_of("/code", "train.py", [], "")
OWN = Tenant("old", "crew", identity_of([LINE]))
OTHER_SCRIPT = identity_of([line_of("/code", "tune.py", [], "")])


@pytest.mark.parametrize(
    ("found", "foreign"),
    [
        (OWN._replace(crew="after a loss of the store"), False),
        (OWN._replace(job="replacements"), False),
        (OWN._replace(job="new", crew="in an empty store"), True),
        (OWN._replace(job="new", identity=OTHER_SCRIPT), True),
    ],
)
def test_another_job_has_another_name_and_another_crew_or_command(found, foreign):
    assert is_foreign(found, OWN, LINE) is foreign


@pytest.fixture(params=["tcp", pytest.param("etcd", marks=pytest.mark.long)])
def address(request):
    if request.param == "etcd":
        yield request.getfixturevalue("new_run")()
        return
    bound = bind("127.0.0.1", 0)
    port, _server = bound.getsockname()[1], listen(bound, "127.0.0.1")
    yield f"127.0.0.1:{port}"


@pytest.mark.parametrize("reconnects", [True, False])
def test_a_new_connection_is_refused_and_an_old_one_notices(address, reconnects):
    old, new = Tenancy(LINE), Tenancy(LINE)
    with closing(connection_to(address, opener=old.connect)) as one, closing(connection_to(address)) as other:
        one.prefix = other.prefix = "run/"
        old.announce(one, OWN)
        one.reconnect(time.monotonic() + 30)
        old.refuse_taken()
        new.announce(other, Tenant("new", "other crew", None))
        if reconnects:
            with pytest.raises(StoreUnreachableError):
                one.reconnect(time.monotonic() + 0.2)
            with pytest.raises(StoreUnreachableError, match="another job"):
                old.connect(address)
        else:
            old.renew(one)
        with pytest.raises(OtherRunError, match="--run-id"):
            old.refuse_taken()
        new.renew(other)
        new.refuse_taken()


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_the_next_job_in_a_restarted_store_is_not_disturbed_and_the_old_state_is_rescued(machines):
    start = machines.job("paced.py", "--nnodes 2 --savepoint-every 2")
    with start_server() as server:
        machines.store = server.address
        gone, away = start(0), start(1)
        away.commits()
        away.process.send_signal(signal.SIGSTOP)
        gone.kill()
    with start_server(port=int(machines.store.split(":")[1])):
        first, second = start(0), start(1)
        second.commits()
        away.process.send_signal(signal.SIGCONT)
        assert away.wait() == 1 and "another job has started at the store" in away.output and away.rescued
        assert machines.finish(first, second) == unmodified("paced.py", 2)
        assert first.told("job_starting", "position") == [0]
