"""`coxless prove`: the proof for any number of ranks and iterations, put to two solvers."""

import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
from rich.progress import Progress as Bar

from coxless_model.cli import report
from coxless_model.cli.bounds import mutant_named, spelled
from coxless_model.cli.picture import format_of, save
from coxless_model.cli.proof_report import disagreement, drawn, opened, refusal, summary, told, verdict_of
from coxless_model.proof import CONJUNCTS, Obligation, obligations
from coxless_model.proof.solving.counterexample import counterexample
from coxless_model.proof.solving.known import KnownAnswers, usual_file
from coxless_model.proof.solving.solved import NOT_ASKED, OnAnswer, Solved, solve, unsolved
from coxless_model.proof.solving.solvers import SOLVERS, ProofStatus
from coxless_model.proof.ties import refinement
from coxless_model.proof.ties.symbols import Refused
from coxless_model.runs.configuration import BUDGETS
from coxless_model.spec.mutants import Mutant

EXIT = {ProofStatus.PROVED: 0, ProofStatus.REFUTED: 1, ProofStatus.UNKNOWN: 3}
PATIENCE = 5.0
"""Seconds for each attempt to find a small counterexample."""


@click.command()
@click.argument("what", metavar="[hardened|MUTANT]", default="hardened")
@click.option(
    "--solver",
    "solvers",
    multiple=True,
    type=click.Choice(tuple(SOLVERS)),
    help="Use only this solver.  [default: both]",
)
@click.option(
    "--max-seconds",
    type=click.IntRange(1, 3600),
    default=5,
    show_default=True,
    help="The approximate limit of CPU seconds for each obligation and solver.",
)
@click.option("--cache/--no-cache", default=True, help="Reuse the solvers' answers from earlier runs.  [default: on]")
@click.option(
    "--smt2",
    "folder",
    type=click.Path(path_type=Path, file_okay=False),
    help="Write the obligations here as SMT-LIB files, and ask no solver.",
)
@click.option(
    "--picture",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Draw the counterexample, if there is one, to this file: .svg, .html or .mmd.",
)
@click.pass_context
def prove(context: click.Context, /, what: str, solvers: tuple[str, ...], **options: Any) -> None:
    """Prove that the protocol is safe for any number of ranks and iterations.

    The argument is `hardened` (the protocol of the library, the default), or the name of a mutant.

    The proof is by an inductive invariant, and is split into obligations. Each says that one step preserves one part of
    the invariant, or that a property follows from it, or that a step function of the model takes only such steps. Two
    SMT solvers, z3 and cvc5, have to prove every obligation. If one does not hold, a state and a step show why.

    Exit code: 0 all obligations are proved, 1 one of them does not hold, or a step function cannot run for all sizes,
    2 wrong usage, 3 undetermined: a solver gave up or reached its limit, or Ctrl-C ended it.
    """
    what = spelled(what)
    guard = None if what == "hardened" else _mutant(what).guard
    if options["picture"] is not None:
        format_of(options["picture"])
    try:
        with Console(stderr=True).status("writing the obligations"):  # seconds
            asked = all_obligations(guard)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    except Refused as error:
        report.to_console(refusal(error))
        context.exit(EXIT[ProofStatus.REFUTED])
    except KeyboardInterrupt:
        click.echo("Interrupted before the first answer.")
        context.exit(EXIT[ProofStatus.UNKNOWN])
    if options["folder"] is not None:
        _write(options["folder"], asked)
        return
    whole = unsolved(asked, tuple(dict.fromkeys(solvers)) or tuple(SOLVERS))
    known = KnownAnswers(usual_file() if options["cache"] else None)
    try:
        with _progress(whole) as on_answer:
            solve(whole, options["max_seconds"], known, on_answer)
    except KeyboardInterrupt:
        answered = sum(NOT_ASKED not in each.answers.values() for each in whole)
        click.echo(f"Interrupted after {answered} of {len(whole)} obligations.\n")
    _show(whole, guard, options["picture"])
    context.exit(EXIT[verdict_of(whole)])


def all_obligations(guard: str | None) -> tuple[Obligation, ...]:
    """Those of the invariant; for the protocol itself, also those that its step functions give. Raises Refused."""
    tied = [each.written() for each in refinement.questions()] if guard is None else []
    return (*obligations(guard), *tied)


def _mutant(name: str) -> Mutant:
    if name in BUDGETS:
        raise click.UsageError(f"the proof is about `hardened` and its mutants, not about {name!r}")
    return mutant_named(name)


def _write(folder: Path, asked: Sequence[Obligation]) -> None:
    """A file for each obligation, named by its place, its step and what is to hold."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for place, each in enumerate(asked, 1):
            name = re.sub(r"\W+", "_", f"{place:04} {each.action} {each.conjunct}")
            about = f"; {each.action}: {each.conjunct}\n; unsat means: proved\n"
            (folder / f"{name}.smt2").write_text(about + each.smt2, encoding="utf-8")
    except OSError as error:
        raise click.UsageError(f"{error.filename} cannot be written: {error.strerror}") from None
    click.echo(f"Wrote {len(asked)} files to {folder}. An obligation is proved if a solver answers `unsat`.")


@contextmanager
def _progress(whole: Sequence[Solved]) -> Iterator[OnAnswer]:
    """A line with what is done and what is open, if somebody is there to see it."""
    columns = (BarColumn(), MofNCompleteColumn(), TimeElapsedColumn(), TextColumn("{task.description}"))
    with Bar(*columns, console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty()) as bar:
        line = bar.add_task("", total=sum(len(each.answers) for each in whole))
        not_proved = 0

        def show(each: Solved, solver: str) -> None:
            nonlocal not_proved
            not_proved += each.answers[solver].verdict is not ProofStatus.PROVED
            bar.update(line, advance=1, description=f"{solver}, {not_proved} not proved")

        yield show


def _show(whole: Sequence[Solved], mutant: str | None, picture: Path | None) -> None:
    if disputed := [each for each in whole if each.disputed]:
        report.to_console(disagreement(disputed))
    if verdict_of(whole) is not ProofStatus.PROVED:
        report.to_console(opened(whole))
    refuted = [each.obligation for each in whole if each.verdict is ProofStatus.REFUTED and not each.disputed]
    if refuted:
        _show_counterexample(refuted[0], mutant, picture)
    report.to_console(summary(whole, mutant))


def _show_counterexample(obligation: Obligation, mutant: str | None, picture: Path | None) -> None:
    found = counterexample(obligation, mutant, PATIENCE)
    if found is None:
        click.echo("No small counterexample was found.\n")
        return
    reason = CONJUNCTS[obligation.conjunct].why if obligation.conjunct in CONJUNCTS else ""
    report.to_console(told(found, obligation, reason))
    if picture is not None:
        save(format_of(picture)(drawn(found, obligation, reason)), picture)
        click.echo(f"The picture is {picture}.")
    if mutant is not None:
        click.echo(f"`coxless check {mutant}` looks for a run that leads to damage, and saves it as a trace.\n")
