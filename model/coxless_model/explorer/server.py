"""Serves the page on this machine only, to whoever has the token.

`answer` decides what a request gets, without a socket. A page of another site can neither read nor change anything: it
does not know the token, its Origin is refused, and so is a foreign name for this machine in Host.
"""

import json
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from html import escape
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from itertools import groupby
from threading import Lock
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlencode, urlsplit

from coxless_model.checker.results import Limits
from coxless_model.checker.system import violations
from coxless_model.checker.ways import Unknown
from coxless_model.explorer.exploration import Exploration, said, stop, touring
from coxless_model.explorer.other_side import NotThere, OtherSide
from coxless_model.explorer.tours import entries, tour
from coxless_model.explorer.view import aim, view
from coxless_model.pictures.page import marked
from coxless_model.pictures.scene import scene_of
from coxless_model.pictures.svg import svg
from coxless_model.runs import itf

ADDRESS = "127.0.0.1"
NAMES = (ADDRESS, "localhost")
PATIENCE = Limits(seconds=20)
"""For a search."""
LARGEST = 10_000
"""Bytes of a request."""
OWN = ""
"""Stands for the name of a tour where one explores what was asked for."""
NEWLINE = "\n"


class Request(NamedTuple):
    method: str
    target: str
    """The path with its query."""
    headers: Mapping[str, str]
    """By their usual names, such as `Host`."""
    body: bytes = b""


class Response(NamedTuple):
    status: HTTPStatus
    kind: str
    body: str
    headers: Mapping[str, str] = {}


class Refused(Exception):
    """The request gets nothing but this sentence."""

    def __init__(self, status: HTTPStatus, why: str) -> None:
        super().__init__(why)
        self.status = status


class Explorer:
    """What one person explores, and the token that opens it."""

    def __init__(self, own: Exploration, other_side: OtherSide) -> None:
        """Make an explorer.

        Args:
            own: What was asked for. The tours are there as well.
            other_side: A real store, on which the page can take the same steps. Whoever gives it closes it.
        """
        self.token = secrets.token_urlsafe(16)
        self._explorations = {OWN: own}
        self._other_side = other_side
        self._lock = Lock()

    def answer(self, request: Request) -> Response:
        """What a request gets. A wrong one gets one sentence that says why."""
        try:
            _check_origin(request.headers)
            where = urlsplit(request.target)
            query = {name: values[-1] for name, values in parse_qs(where.query).items()}
            route = ROUTES.get((request.method, where.path))
            if route is None:
                raise Refused(HTTPStatus.NOT_FOUND, "There is no such page.")
            given = request.headers.get("X-Token") or query.get("token", "")
            if not secrets.compare_digest(given.encode(), self.token.encode()):
                raise Refused(HTTPStatus.FORBIDDEN, "Open the address that `coxless explore` has printed.")
            with self._lock:
                return route(self, query if request.method == "GET" else _read(request.body))
        except Refused as refused:
            return Response(refused.status, "text/plain", str(refused))
        except (IndexError, KeyError, TypeError, ValueError) as error:
            return Response(HTTPStatus.BAD_REQUEST, "text/plain", f"This request makes no sense: {error}")

    def start(self, query: Mapping[str, Any]) -> Response:
        """The list of the tours, and the way to the model itself."""
        listed = []
        for group, tours in groupby(entries(), key=lambda entry: entry.group):
            rows = (
                f'<li><a href="{self._link(each.name)}">{escape(each.title)}</a><br>{marked(each.about)}</li>'
                for each in tours
            )
            listed.append(f"<h2>{escape(group)}</h2>\n<ol>\n{NEWLINE.join(rows)}\n</ol>")
        own = self._explorations[OWN].tree.system.name
        return _page("start.html", TOURS=NEWLINE.join(listed), OWN=escape(own), LINK=self._link(OWN))

    def explore(self, query: Mapping[str, Any]) -> Response:
        """The page on which one takes steps."""
        self._exploration(query)
        return _page("page.html")

    def state(self, query: Mapping[str, Any]) -> Response:
        exploration = self._exploration(query)
        return self._shown(query, int(query["node"]) if "node" in query else exploration.start)

    def take(self, wanted: Mapping[str, Any]) -> Response:
        tree = self._exploration(wanted).tree
        return self._shown(wanted, tree.take(int(wanted["node"]), int(wanted["action"])))

    def reach(self, wanted: Mapping[str, Any]) -> Response:
        """Go to where a search ends."""
        target = str(wanted["target"])
        tree, at = self._exploration(wanted).tree, int(wanted["node"])
        what = aim(tree.system, target)
        try:
            found = tree.reach(at, target, PATIENCE)
        except Unknown as unknown:
            text = f"The search found no way to {what}, and has not seen everything: it {unknown}."
            return self._shown(wanted, at, text)
        if found is None:
            return self._shown(wanted, at, f"From here there is no way to {what}, within the bounds of this model.")
        steps = len(tree.path(found)) - len(tree.path(at))
        return self._shown(
            wanted, found, f"A shortest way to {what}: {steps} steps." if steps else f"Here it is already: {what}."
        )

    def picture(self, query: Mapping[str, Any]) -> Response:
        tree = self._exploration(query).tree
        run = tree.run(int(query["node"]))
        broken = next(iter(violations(tree.system, run.states[-1])), ("", ""))
        drawn = svg(scene_of(tree.system, run, *broken)._replace(folds=()))  # the user has taken each step
        return Response(HTTPStatus.OK, "image/svg+xml", drawn, {"Content-Security-Policy": "style-src 'unsafe-inline'"})

    def trace(self, query: Mapping[str, Any]) -> Response:
        text = itf.dumps(self._exploration(query).tree.file(int(query["node"])))
        name = {"Content-Disposition": 'attachment; filename="explored.itf.json"'}
        return Response(HTTPStatus.OK, "application/json", text, name)

    def _exploration(self, wanted: Mapping[str, Any]) -> Exploration:
        """What the page is about: a tour, or what was asked for. Raises KeyError."""
        name = str(wanted.get("tour", OWN))
        if name not in self._explorations:
            self._explorations[name] = touring(tour(name))
        return self._explorations[name]

    def _link(self, name: str) -> str:
        return "explore?" + escape(urlencode({"tour": name, "token": self.token}))

    def _shown(self, wanted: Mapping[str, Any], node: int, message: str = "") -> Response:
        exploration = self._exploration(wanted)
        tree = exploration.tree
        shown = {
            **view(tree, node),
            "message": message,
            "title": exploration.title,
            "story": exploration.story,
            "said": said(tree, node),
            "stop": stop(exploration, node),
            "real": self._real(exploration, node) if wanted.get("real") else None,
        }
        return Response(HTTPStatus.OK, "application/json", json.dumps(shown, ensure_ascii=False))

    def _real(self, exploration: Exploration, node: int) -> Mapping[str, Any]:
        """What a real store shows after the same steps."""
        tree = exploration.tree
        try:
            found = self._other_side.follow(tree.system, tree.run(node))
        except NotThere as trouble:
            return {"trouble": str(trouble)}
        rows = {name: [each._asdict() for each in getattr(found, name)] for name in ("step", "store", "differences")}
        return {**found._asdict(), **rows, "trouble": ""}


ROUTES: Mapping[tuple[str, str], Callable[[Explorer, Mapping[str, Any]], Response]] = {
    ("GET", "/"): Explorer.start,
    ("GET", "/explore"): Explorer.explore,
    ("GET", "/state"): Explorer.state,
    ("GET", "/picture"): Explorer.picture,
    ("GET", "/trace"): Explorer.trace,
    ("POST", "/take"): Explorer.take,
    ("POST", "/reach"): Explorer.reach,
}


def _page(name: str, **parts: str) -> Response:
    """A page of this folder, with its style and these parts in it."""
    nonce = secrets.token_urlsafe(16)
    here = files(__package__)
    text = here.joinpath(name).read_text(encoding="utf-8")
    for place, part in {
        "STYLE": here.joinpath("page.css").read_text(encoding="utf-8"),
        "NONCE": nonce,
        **parts,
    }.items():
        text = text.replace(f"{{{{{place}}}}}", part)
    rules = (
        f"default-src 'none'; script-src 'nonce-{nonce}'; style-src 'unsafe-inline'; img-src 'self' data:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    return Response(HTTPStatus.OK, "text/html", text, {"Content-Security-Policy": rules})


def _check_origin(headers: Mapping[str, str]) -> None:
    """Refuse a name for this machine that another site has made up, and requests from the pages of other sites."""
    host = headers.get("Host", "")
    origin = headers.get("Origin", f"http://{host}")
    if host.rpartition(":")[0] not in NAMES or origin != f"http://{host}":
        raise Refused(HTTPStatus.FORBIDDEN, "Only this machine and this page may ask.")


def _read(body: bytes) -> Mapping[str, Any]:
    wanted = json.loads(body)
    if not isinstance(wanted, dict):
        raise TypeError("it is not an object")
    return wanted


def server(explorer: Explorer, port: int = 0) -> ThreadingHTTPServer:
    """A server on this machine. Port 0 takes a free one. Raises OSError if the port is taken."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            length = self.headers.get("Content-Length", "0")
            if not length.isdecimal() or int(length) > LARGEST:
                self.send_error(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
                return
            headers = {name.title(): text for name, text in self.headers.items()}
            request = Request(self.command, self.path, headers, self.rfile.read(int(length)))
            response = explorer.answer(request)
            body = response.body.encode()
            self.send_response(response.status)
            for name, text in {
                "Content-Type": f"{response.kind}; charset=utf-8",
                "Content-Length": str(len(body)),
                "Cache-Control": "no-store",
                "Referrer-Policy": "no-referrer",
                "X-Content-Type-Options": "nosniff",
                **response.headers,
            }.items():
                self.send_header(name, text)
            with suppress(ConnectionError):  # the page was closed meanwhile
                self.end_headers()
                self.wfile.write(body)

        do_POST = do_GET

        def log_message(self, format: str, *arguments: Any) -> None:
            """The terminal stays quiet."""

    return ThreadingHTTPServer((ADDRESS, port), Handler)
