"""`coxless explore` without a browser: the runs that one tries, what the page is told, and who is refused."""

import json
import threading
import urllib.error
import urllib.request
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest

from coxless_model.checker.results import Trace
from coxless_model.checker.system import System
from coxless_model.explorer.exploration import Exploration
from coxless_model.explorer.other_side import Both, Comparison, NotThere
from coxless_model.explorer.server import LARGEST, Explorer, Request, Response, server
from coxless_model.explorer.tours import entries, tour
from coxless_model.explorer.tree import Tree
from coxless_model.runs import itf
from coxless_model.spec.environment import hardened
from coxless_model.spec.naive import naive
from tests.model.pictures.test_pictures import texts

HOST = "127.0.0.1:4711"
TRACE = Path(__file__).parents[3] / "traces" / "two_winners.itf.json"


class Storeless:
    """Stands for the real store: it has seen every step, and the third one fails."""

    def follow(self, system: System, run: Trace) -> Comparison:
        if len(run.actions) > 2:
            raise NotThere("The real store cannot be used: it is away")
        return Comparison("a store", (Both("operation", "one", "other", True),))

    def close(self) -> None: ...


def exploring(system: System, run: Trace | None = None, story: str = "") -> Explorer:
    return Explorer(Exploration(Tree(system, run), story=story), Storeless())


def ask(
    explorer: Explorer, target: str, wanted: Mapping[str, Any] | None = None, headers: Mapping[str, str] | None = None
) -> Response:
    """A request of the page."""
    body = b"" if wanted is None else json.dumps(wanted).encode()
    given = {"Host": HOST, "X-Token": explorer.token, **(headers or {})}
    return explorer.answer(Request("GET" if wanted is None else "POST", target, given, body))


def told(response: Response) -> dict[str, Any]:
    assert response.status == HTTPStatus.OK, response.body
    found: dict[str, Any] = json.loads(response.body)
    return found


def take(explorer: Explorer, shown: dict[str, Any], who: str, name: str) -> dict[str, Any]:
    number = next(each["number"] for each in shown["actions"] if (each["who"], each["name"]) == (who, name))
    return told(ask(explorer, "/take", {"node": shown["node"], "action": number}))


def changed(rows: list[dict[str, Any]]) -> dict[str, str]:
    return {row["name"]: row["value"] for row in rows if row["changed"]}


def test_a_step_shows_what_it_has_changed() -> None:
    explorer = exploring(hardened(2, 1, crashes=1))
    shown = take(explorer, told(ask(explorer, "/state?node=0")), "rank 1", "take_incarnation")
    assert changed(shown["store"]) == {"process counter of rank 1": "1", "heartbeat of rank 1": "beats"}
    first, second = shown["processes"]
    assert changed(first["rows"]) == {}
    assert changed(second["rows"]) == {"is": "rank 1", "next step": "create register"}


def test_faults_stand_apart_with_what_is_left_of_them() -> None:
    explorer = exploring(hardened(2, 1, crashes=1, restarts=2))
    shown = told(ask(explorer, "/state?node=0"))
    assert {each["name"] for each in shown["actions"] if each["fault"]} == {"crash"}
    assert shown["budgets"] == [
        {"name": "crashes", "left": 1, "of": 1},
        {"name": "restarts", "left": 2, "of": 2},
    ]
    shown = take(explorer, shown, "rank 0", "crash")
    assert shown["budgets"][0]["left"] == 0
    assert shown["processes"][0]["knows"] == "is down"


def test_one_can_go_back_and_try_another_step() -> None:
    explorer = exploring(naive(2, 1))
    start = told(ask(explorer, "/state?node=0"))
    one = take(explorer, start, "rank 0", "send_heartbeat")
    other = take(explorer, told(ask(explorer, f"/state?node={one['parent']}")), "rank 1", "send_heartbeat")
    assert [each["node"] for each in other["others"]] == [one["node"]]
    assert [each["node"] for each in other["steps"]] == [0, other["node"]]
    assert take(explorer, start, "rank 0", "send_heartbeat")["node"] == one["node"], "the same step is the same node"


def test_a_trace_can_be_followed_step_by_step() -> None:
    file = itf.read(TRACE)
    explorer = exploring(file.system, itf.executed(file.system, file), file.prose)
    shown = told(ask(explorer, "/state?node=0"))
    assert shown["story"].startswith("Both ranks set `consensus`")
    for _ in range(12):
        shown = told(ask(explorer, f"/state?node={shown['onwards']}"))
    assert shown["onwards"] is None
    assert "S1" in [each["id"] for each in shown["properties"] if each["wrong"]]


def test_the_way_to_a_broken_property_is_found_and_saved_as_a_trace_that_the_model_runs() -> None:
    explorer = exploring(naive(2, 1))
    shown = told(ask(explorer, "/reach", {"node": 0, "target": "S1"}))
    assert shown["message"] == "A shortest way to a violation of S1: 12 steps."
    assert [each["id"] for each in shown["properties"] if each["wrong"]] == ["S1"]
    saved = itf.loads(ask(explorer, f"/trace?node={shown['node']}").body)
    assert saved.broken == "S1"
    assert itf.deviation(saved.system, saved) is None
    picture = ask(explorer, f"/picture?node={shown['node']}").body
    assert "iteration 1 has two winners" in " ".join(each.words for each in texts(picture))


def test_what_cannot_be_reached_is_said() -> None:
    explorer = exploring(hardened(1, 1))
    shown = told(ask(explorer, "/reach", {"node": 0, "target": "S1"}))
    assert shown["message"] == "From here there is no way to a violation of S1, within the bounds of this model."
    assert shown["node"] == 0


@pytest.mark.parametrize(
    ("target", "headers", "status"),
    [
        ("/state?node=0", {"X-Token": "wrong"}, HTTPStatus.FORBIDDEN),
        ("/?token=wrong", {"X-Token": ""}, HTTPStatus.FORBIDDEN),
        ("/", {"X-Token": ""}, HTTPStatus.FORBIDDEN),
        ("/state?node=0", {"Origin": "http://example.org"}, HTTPStatus.FORBIDDEN),
        ("/state?node=0", {"Origin": "null"}, HTTPStatus.FORBIDDEN),
        ("/state?node=0", {"Host": "example.org:4711"}, HTTPStatus.FORBIDDEN),
        ("/../pyproject.toml", {}, HTTPStatus.NOT_FOUND),
        ("/%2e%2e/%2e%2e/etc/passwd", {}, HTTPStatus.NOT_FOUND),
        ("/page.html", {}, HTTPStatus.NOT_FOUND),
        ("/state?node=99", {}, HTTPStatus.BAD_REQUEST),
        ("/state?node=-1", {}, HTTPStatus.BAD_REQUEST),
        ("/state?tour=missing", {}, HTTPStatus.BAD_REQUEST),
        ("/explore?tour=../server", {}, HTTPStatus.BAD_REQUEST),
    ],
)
def test_what_is_refused(target: str, headers: dict[str, str], status: HTTPStatus) -> None:
    response = ask(exploring(naive(2, 1)), target, headers=headers)
    assert response.status == status
    assert response.kind == "text/plain"


@pytest.mark.parametrize("wanted", [{}, {"node": 0}, {"node": 0, "action": 99}, {"node": "x", "action": 0}, [1]])
def test_a_request_that_makes_no_sense_changes_nothing(wanted: Any) -> None:
    tree = Tree(naive(2, 1))
    explorer = Explorer(Exploration(tree), Storeless())
    assert ask(explorer, "/take", wanted).status == HTTPStatus.BAD_REQUEST
    assert len(tree.nodes) == 1


@pytest.mark.slow
def test_the_page_is_served_on_this_machine_only() -> None:
    explorer = exploring(naive(2, 1))
    with server(explorer) as serving:
        assert serving.server_address[0] == "127.0.0.1"
        thread = threading.Thread(target=serving.serve_forever)
        thread.start()
        try:
            address = f"http://127.0.0.1:{serving.server_port}/"
            with urllib.request.urlopen(f"{address}?token={explorer.token}", timeout=60) as response:
                assert "default-src 'none'" in response.headers["Content-Security-Policy"]
                assert b"How ranks agree without a coordinator" in response.read()
            with pytest.raises(urllib.error.HTTPError, match="403"):
                urllib.request.urlopen(address, timeout=60)
            with pytest.raises(urllib.error.HTTPError, match="413"):
                urllib.request.urlopen(f"{address}take", b"x" * (LARGEST + 1), timeout=60)
        finally:
            serving.shutdown()
            thread.join()


def test_the_real_store_is_asked_only_when_somebody_wants_it() -> None:
    explorer = exploring(naive(2, 1))
    shown = take(explorer, told(ask(explorer, "/state")), "rank 0", "send_heartbeat")
    assert shown["real"] is None
    real = told(ask(explorer, f"/state?node={shown['node']}&real=1"))["real"]
    assert (real["where"], real["trouble"]) == ("a store", "")
    assert real["step"] == [{"what": "operation", "model": "one", "real": "other", "differs": True}]
    for name in ("signal_arrival", "read_arrived"):
        shown = take(explorer, shown, "rank 0", name)
    real = told(ask(explorer, f"/state?node={shown['node']}&real=1"))["real"]
    assert real == {"trouble": "The real store cannot be used: it is away"}


# --- tours


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("name", [each.name for each in entries()])
def test_a_tour_says_something_at_every_step_and_leads_to_its_end(name: str) -> None:
    explorer = exploring(hardened(2, 1))
    shown = told(ask(explorer, f"/state?tour={name}"))
    said = [shown["stop"]["text"]]
    while (following := shown["stop"]["next"]) is not None:
        shown = told(ask(explorer, f"/state?tour={name}&node={following}"))
        assert shown["stop"]["at"] == len(said), "no step is left out"
        said.append(shown["stop"]["text"])
    assert all(said)
    assert len(said) == shown["stop"]["of"] + 1
    assert shown["steps"][-1]["node"] == shown["node"]
    assert len(shown["steps"]) == len(tour(name).run.states)


def test_one_can_leave_a_tour_and_return() -> None:
    explorer = exploring(hardened(2, 1))
    start = told(ask(explorer, "/state?tour=naive-phases"))
    second = told(ask(explorer, f"/state?tour=naive-phases&node={start['stop']['next']}"))
    number = next(each["number"] for each in second["actions"] if each["leads"] is None)
    left = told(ask(explorer, "/take", {"tour": "naive-phases", "node": second["node"], "action": number}))
    assert left["stop"]["left"]
    assert left["stop"]["back"] == second["node"]
    assert told(ask(explorer, "/state"))["stop"] is None, "what one explores by oneself is no tour"


def test_the_first_page_has_a_link_to_each_tour() -> None:
    explorer = exploring(hardened(2, 1))
    body = ask(explorer, "/").body
    assert all(f"explore?tour={each.name}&amp;token={explorer.token}" in body for each in entries())
