"""Implements `coxless hypothesis training --target`: generated scripts on the real `DataParallel`."""

import math
import random
from pathlib import Path
from textwrap import fill
from typing import TYPE_CHECKING

import click

from coxless_model.cli.next_commands import argument
from coxless_model.cli.progress import progress
from coxless_model.cli.trace_files import WrongInput, names_a_file
from coxless_model.runs.files import printable
from coxless_traces.report.words import counted

if TYPE_CHECKING:
    from coxless_traces.simulation.generated.simulated import Verdict

SECONDS = 60.0
"""The default time limit of the search, if neither --seconds nor --max-examples is given."""
HELP = f"""\
Let Hypothesis write training loops with faults, and compare `DataParallel` with plain torch.

The loops run on the real `DataParallel`. The ranks, the network and the store are simulated in this process. Hypothesis
draws the ranks and faults of each loop. The search takes {SECONDS:g} seconds unless you set a limit. A loop that fails
is shrunk, and saved as a script that you can edit and run.

Exit code: 0 no loop failed, 1 one did, 2 wrong usage, 3 the time ran out before the first loop, 130 Ctrl-C."""
_STORES = {"tcp": "TCPStore", "etcd": "etcd"}
_OPTIONS = ("what", "kind", "seconds", "max_examples", "seed", "output", "verbose")
_WHY_REFUSED = {
    "address": "the store is simulated",
    "beyond": "the loops get only faults that the guarantees cover",
}
_MOMENTS = {
    "line": "at a line of the script",
    "collective": "in a collective",
    "store": "at a store command",
    "transfer": "in a state transfer",
    "save": "during a save",
}
_KINDS = (
    'After "kill" the launcher tells the other ranks, and after "die" nobody does. "error" is an exception in the '
    "script. `coxless simulate --list-faults` explains the others."
)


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
        return f"{counted(running.total.counts['scripts'], 'script')}, {counted(running.total.faults.total(), 'fault')}"

    try:
        with progress() as show:
            running.run(lambda: show(so_far))
    except KeyboardInterrupt:
        code = 130
    if not (code or running.total.counts["scripts"]):
        click.echo(f"\nNothing was checked: the limit of {seconds:g} s came before the first loop. Raise --seconds.")
        return 3
    click.echo(f"\n{_report(running.total, verbose=options['verbose'])}\n")
    if running.failure is None:
        click.echo("interrupted" if code else _passed(running.total))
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
            why = _WHY_REFUSED.get(each.name or "", "Hypothesis draws the size and the faults of each loop")
            raise click.UsageError(f"{each.opts[0]} does not apply to training with --target: {why}")
    if options["kind"] not in _STORES:
        raise click.UsageError(f"the simulation has no store {options['kind']}: give --target tcp or --target etcd")
    if names_a_file(options["output"]):
        raise click.UsageError(f"a failing loop is saved as a script, not as {options['output']}: give a folder")


def _passed(total: Verdict) -> str:
    passed = "No loop failed: every value was that of plain torch in one process."
    if total.faults.total():
        return passed
    return f"{passed}\nBut no fault has struck, so no recovery was tested. Raise --max-examples or --seconds."


def _report(total: Verdict, *, verbose: bool) -> str:
    counts = total.counts
    updates, transfers = counted(counts["updates"], "update"), counted(counts["transfers"], "state transfer")
    rows = {
        "scripts": f"{counts['scripts']}, with {updates} and {transfers}",
        "compared": f"{counted(counts['values'], 'value')} and {counted(counts['states'], 'checkpoint')}",
        "faults": "none",
    }
    if counts["refusals"]:
        rows["refused"] = f"{counts['refusals']} that broke a rule of the loop, before any wrong update"
    if total.faults.total():
        rows["faults"] = ", ".join(f'{count} "{kind}"' for kind, count in total.faults.most_common())
        rows["they struck"] = ", ".join(f"{count} {_MOMENTS[at]}" for at, count in total.moments.most_common())
        rows["kinds"] = _KINDS
    if verbose:
        rows["also"] = (
            f"{counted(counts['failed attempts'], 'failed attempt')}, {counted(counts['restarts'], 'restart')}, and "
            f"{counted(counts['faults left out'], 'fault')} left out, at moments that the guarantees do not cover. "
            f"{counted(counts['calm'], 'script')} met no fault"
        )
    return "\n".join(fill(f"{name + ':':12} {text}", 110, subsequent_indent=" " * 13) for name, text in rows.items())
