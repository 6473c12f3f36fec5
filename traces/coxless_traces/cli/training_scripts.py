"""Implements `coxless hypothesis training --target`: generated scripts on the real `DataParallel`."""

import math
import random
from collections import Counter
from pathlib import Path
from textwrap import fill
from typing import TYPE_CHECKING

import click

from coxless_model.cli.next_commands import argument
from coxless_model.cli.progress import progress
from coxless_model.cli.trace_files import WrongInput, names_a_file
from coxless_model.runs.files import printable

if TYPE_CHECKING:
    from coxless_traces.simulation.generated.simulated import Verdict

SECONDS = 60.0
"""The default time limit of the search, if neither --seconds nor --max-examples is given."""
_STORES = {"tcp": "TCPStore", "etcd": "etcd"}
_OPTIONS = ("what", "kind", "seconds", "max_examples", "seed", "output", "verbose")


def search(context: click.Context) -> int:
    """Run the search, and return the exit code."""
    options = context.params
    _refuse_bad_options(context)
    from coxless_traces.simulation.generated.search import Search  # it imports torch

    seed = random.randrange(1_000_000) if options["seed"] is None else options["seed"]
    seconds = options["seconds"] or (math.inf if options["max_examples"] else SECONDS)
    click.echo(f"generated training loops on DataParallel, with a simulated {_STORES[options['kind']]}; seed {seed}")
    running, code = Search(options["kind"], seed, seconds, options["max_examples"] or math.inf), 0

    def so_far() -> str:
        if running.failure:
            return f"a script of {len(running.failure.source.splitlines())} lines fails: looking for a shorter one"
        return f"{running.total.counts['scripts']} scripts, {running.total.faults.total()} faults"

    try:
        with progress() as show:
            running.run(lambda: show(so_far))
    except KeyboardInterrupt:
        code = 130
    click.echo(f"\n{_report(running.total)}\n")
    if running.failure is None:
        click.echo("interrupted" if code else "No loop failed: every value was that of plain torch in one process.")
        return code
    source, path = running.failure.source, Path(options["output"], f"failing_loop_{seed}.py")
    click.echo(printable(f"{source[source.index('def train(') : source.index('if __name__')].strip()}\n"))
    click.echo(printable(f"This loop fails: {running.failure.wrong.strip()}\n"))
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source, encoding="utf-8")
    except OSError as error:
        raise WrongInput(f"the script cannot be saved as {path} ({error.strerror}): give another --output") from None
    click.echo(printable(f"To run it again, with its log: python {argument(str(path))}"))
    return 1


def _refuse_bad_options(context: click.Context) -> None:
    options = context.params
    for each in context.command.params:
        is_given = context.get_parameter_source(each.name or "") is click.core.ParameterSource.COMMANDLINE
        if is_given and each.name not in _OPTIONS:
            raise click.UsageError(f"{each.opts[0]} does not apply: Hypothesis draws the ranks and faults of each loop")
    if options["kind"] not in _STORES:
        raise click.UsageError(f"the simulation has no store {options['kind']}: give --target tcp or --target etcd")
    if names_a_file(options["output"]):
        raise click.UsageError(f"a failing loop is saved as a script, not as {options['output']}: give a folder")


def _report(total: "Verdict") -> str:
    counts = total.counts
    rows = {
        "scripts": f"{counts['scripts']}, with {counts['updates']} updates and {counts['transfers']} state transfers",
        "compared": f"{counts['values']} states and results, and {counts['states']} checkpoints",
        "faults": _listed(total.faults),
        "struck at": _listed(total.moments),
    }
    return "\n".join(fill(f"{name + ':':12} {text}", 110, subsequent_indent=" " * 13) for name, text in rows.items())


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in counts.most_common()) or "none"
