"""`coxless explore`: the model in the browser, with a real store beside it."""

import os
from contextlib import closing
from functools import partial
from typing import Any

import click

from coxless_model.checker.results import Trace
from coxless_model.checker.system import System
from coxless_model.cli.bounds import GUARDS, bounds, spelled, subject_for, system_for
from coxless_model.cli.help_pages import PagedCommand, model_page
from coxless_model.cli.next_commands import is_explorable, next_commands
from coxless_model.cli.trace_files import opened_to_show
from coxless_model.explorer.exploration import Exploration
from coxless_model.explorer.other_side import Comparison, OtherSide
from coxless_model.explorer.server import ADDRESS, Explorer, server
from coxless_model.explorer.tree import Tree
from coxless_model.runs import names
from coxless_model.runs.configuration import protocols
from coxless_model.runs.opening import Opened, name_in_corpus, named_traces

COMMANDLINE = click.core.ParameterSource.COMMANDLINE


@click.command(cls=PagedCommand, page=partial(model_page, groups={"The page": "--port --from"}, common="--port"))
@click.argument("what", metavar="[naive|hardened|MUTANT|TRACE[@STEP]]", default="hardened")
@click.option(
    "--from", "begin", metavar="TRACE[@STEP]", help="Begin with this trace, as the argument TRACE[@STEP] does."
)
@click.option("--port", type=click.IntRange(0, 65535), default=0, help="The page's port.  [default: a free one]")
@bounds
@click.pass_context
def explore(context: click.Context, /, what: str, begin: str | None, port: int, **options: Any) -> None:
    """Learn the protocol step by step, in a browser.

    Without arguments, the page begins with guided tours: the six phases of the protocol, and what a crash and a restart
    do to it.

    With arguments, you take the steps yourself. The page shows what can happen next, the store, what each process
    knows, and which properties hold. You can go back and try another step, or ask for a shortest way to a violated
    property. A switch takes each step on a real TCPStore as well, and shows both sides. `coxless replay` replays what
    you save.

    TRACE is a file, or a name from `coxless trace --list`. The page begins with that run, after STEP or at its end.

    The page can be opened only on this machine, and only with the address that is printed. Ctrl-C ends the server.

    Exit code: 0 ended by Ctrl-C, 2 wrong usage.
    """
    given = {name for name in context.params if context.get_parameter_source(name) is COMMANDLINE}
    bounded = sorted(given - {"what", "begin", "port"})
    if begin is not None and "what" in given:
        raise click.UsageError(f"--from takes everything from the trace: leave out {what!r}")
    if begin is None and _is_trace(what, bounded=bool(bounded)):
        begin = what
    hints: list[str] = []
    if begin is None:
        own = Exploration(Tree(_explorable(system_for("explore", subject_for("explore", what), options))))
    elif bounded:
        flags = ", ".join(f"--{name.replace('_', '-')}" for name in bounded)
        raise click.UsageError(f"a trace has its own bounds: leave out {flags}")
    else:
        trace, step = _trace_and_step(begin)
        own = Exploration(Tree(trace.system, trace.run), step, _sentence(trace.file.title), trace.file.prose)
        hints += next_commands(trace.source, trace.system, after="explore")
    with closing(OnDemand()) as real_store:
        explorer = Explorer(own, real_store)
        try:
            serving = server(explorer, port)
        except OSError as error:
            raise click.UsageError(f"port {port} cannot be used: {error.strerror}") from None
        with serving:
            page = "explore" if given - {"port"} else ""
            address = f"http://{ADDRESS}:{serving.server_port}/{page}?token={explorer.token}"
            click.echo("\n".join((f"Open {address}", "Ctrl-C ends it.", *hints)))
            try:
                serving.serve_forever()
            except KeyboardInterrupt:
                click.echo()


def _explorable(system: System) -> System:
    if not is_explorable(system):
        raise click.UsageError(
            f"{system.name} cannot be explored; naive, hardened and its mutants can. `coxless picture` draws its traces"
        )
    return system


def _is_trace(what: str, *, bounded: bool) -> bool:
    """Whether the argument means a trace. `without_GUARD` also names a mutant, which is meant if there are bounds."""
    what = spelled(what)
    if what in GUARDS:
        return what in named_traces() and not bounded
    if what.partition(":")[0] in protocols():
        return False
    if name_in_corpus(what) or os.path.lexists(what) or set(what) & set("./@"):
        return True
    known = (*protocols(), *GUARDS.values(), *named_traces())
    advice = names.advice(what, known, "`coxless mutants --list` and `coxless trace --list` list the names")
    raise click.UsageError(f"unknown protocol, mutant or trace {what!r:.200}; {advice}")


def _trace_and_step(begin: str) -> tuple[Opened, int]:
    """The trace, and the step after which to begin."""
    name, at, step = begin.rpartition("@")
    if not at or not step.isdecimal() or os.path.isfile(begin):
        name, step = begin, ""
    trace = opened_to_show(name)
    _explorable(trace.system)
    last = len(trace.run.actions)
    if len(step) > 20 or int(step or last) > last:
        raise click.UsageError(f"{name!r} has {last} steps, and not {step:.40}")
    return trace, int(step or last)


def _sentence(title: str) -> str:
    return title[:1].upper() + title[1:]


class OnDemand:
    """The real store. It needs torch, whose import takes seconds, so the page does not wait for it."""

    def __init__(self) -> None:
        self._store: OtherSide | None = None

    def follow(self, system: System, run: Trace) -> Comparison:
        if self._store is None:
            from coxless_traces.explorer.real_store import RealStore

            self._store = RealStore()
        return self._store.follow(system, run)

    def close(self) -> None:
        if self._store is not None:
            self._store.close()
