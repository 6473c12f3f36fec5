"""`coxless check`, `coxless mutants` and `coxless trace`: the checkers on the command line.

Exit codes: 0 it holds, 1 it is violated, 2 the command was wrong, 3 undetermined (a limit came first, or random walks
found nothing, which proves nothing).
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from coxless_model.checker.liveness import LivenessResult, check_liveness
from coxless_model.checker.results import Limits, Result, Trace, Verdict
from coxless_model.checker.search import DEADLOCK, explore, goal_of
from coxless_model.checker.simulation import simulate
from coxless_model.checker.symmetry import NotSymmetric
from coxless_model.checker.system import System
from coxless_model.cli import report
from coxless_model.cli.bounds import (
    FAULTS,
    JOB_HELP,
    bounds,
    bounds_given,
    flag,
    job_bounds,
    model_argument,
    seconds_option,
    spelled,
    subject_for,
    system_for,
)
from coxless_model.cli.help_pages import Page, PagedCommand, chosen, model_page, texts
from coxless_model.cli.next_commands import as_given, command_line, next_commands
from coxless_model.cli.progress import of_states, progress
from coxless_model.cli.scope import Judged, bounds_of, judged, scope
from coxless_model.cli.trace_files import (
    WrongInput,
    about_saved,
    mutant_trace,
    names_a_file,
    output_option,
    save_counterexamples,
)
from coxless_model.cli.values import POSITIVE, Name
from coxless_model.narration.values import singular
from coxless_model.registry.entry import Entry
from coxless_model.registry.lookup import PROTOCOL, Subject, taken_by
from coxless_model.runs import claims, corpus, itf
from coxless_model.runs.mutant_runs import MutantResult, check_mutant, unrolled
from coxless_model.runs.names import advice, find
from coxless_model.runs.opening import named_traces
from coxless_model.runs.random_faults import ATTEMPTS, NO_RECOVERY
from coxless_model.spec.mutants import EQUIVALENT

EXIT = {Verdict.HOLDS: 0, Verdict.VIOLATED: 1, Verdict.UNDETERMINED: 3}
VERDICT = {code: str(verdict) for verdict, code in EXIT.items()}
MOST_STEPS = 10_000
"""Of a random run: its trace has to stay within the size that can be read."""
KINDS = tuple(dict.fromkeys(kind for model in taken_by("trace") for kind in model.fault_kinds()))


_CHECK_GROUPS = {
    "The search": "--liveness --property --max-seconds --max-states --max-memory --symmetry",
    "Random walks": "--simulate --length --seed",
    "Output": "--output --json --actions",
}


@click.command(
    cls=PagedCommand, page=partial(model_page, groups=_CHECK_GROUPS, common="--liveness --property --max-seconds")
)
@model_argument("check")
@bounds
@job_bounds
@click.option(
    "--symmetry/--no-symmetry",
    default=True,
    help="Treat ranks as interchangeable, which makes the safety search smaller.  [default: on]",
)
@click.option(
    "--liveness",
    is_flag=True,
    help="Also check that the job advances and restarted ranks rejoin, on every fair run. It takes longer.",
)
@click.option("--property", "properties", multiple=True, help="Check only this property. May be repeated.")
@click.option("--max-states", type=click.IntRange(1), help="Stop the search after this many states.")
@seconds_option()
@click.option("--max-memory", type=click.IntRange(1), metavar="MIB", help="Stop a search that uses this much memory.")
@click.option(
    "--simulate", "walks", type=click.IntRange(1), metavar="N", help="Take N random walks instead of the full search."
)
@click.option(
    "--length",
    "--steps",
    type=click.IntRange(1, MOST_STEPS),
    default=1000,
    show_default=True,
    help="Maximum number of steps of a random walk.",
)
@click.option("--seed", type=int, default=0, show_default=True, help="The seed of the random runs.")
@click.option("--actions", is_flag=True, help="List how often each action was taken.")
@output_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@click.pass_context
def check(context: click.Context, /, what: str, **options: Any) -> None:
    """Search all states of a model, and check its properties in each.

    A violation is printed with a shortest run that leads to it. The run is saved as a trace, for `coxless picture`,
    `coxless replay` and `coxless explore`. The verdict is followed by the bounds and the faults within which it is
    valid, and by the verdict on each property.

    `hardened` has 2 ranks and 2 iterations by default. If no fault is given, one rank may crash and restart.

    `naive` is the design that fails. If no fault is given, one rank may crash.

    `two-phase-commit` is a textbook model that tests the checker.

    `training` is the state machine behind `DataParallel`, with the properties T1 to T6. If no fault is given, any one
    may happen. There `--crashes` counts SIGTERM too, and `--failed-votes` counts exceptions and failed collectives,
    transfers and saves. Its traces have no store, so only `replay` opens them.

    `savepoints` models how one machine takes savepoints, its checkpoints in host memory, with the properties P1 to P6.
    `--iterations` counts loop boundaries, 3 by default. If no fault is given, two crashes, a failed copy and a lost
    vote may happen.

    `mirrors` models a job on 2 machines that keep copies of each other's savepoints, with the properties M1 and up. If
    no fault is given, two losses and a replacement may happen. A cut leaves one machine behind.

    `failover` models how 3 machines move the store to another machine, with the properties F1 to F4. It is checked for
    each MIN of `--nnodes`, with and without a checkpoint folder. If no fault is given, one cut may happen: of a link,
    or any partition.

    `hosts` models how the ranks of one host act as one member of a job (`coxless.hosts`), with the properties H1 to H5.

    `fencing` models how 3 ranks change their members while the store moves, with the properties G1 to G4. If no fault
    is given, one move and one such change may happen. `moving` is `hardened` with one move, and has S1 to S8 too. Its
    search takes minutes.

    `MODEL:GUARD` names a mutant of any of these: the model without the safety measure GUARD.

    Exit code: 0 all properties hold, 1 violated, 2 wrong usage, 3 undetermined: a limit or Ctrl-C came first.
    """
    subject = subject_for("check", what)
    what, system = spelled(what), system_for("check", subject, options)
    limits = Limits(options["max_states"], options["seconds"], _mebibytes(options["max_memory"]))
    asked = tuple(_property(what, system, name) for name in options["properties"])
    goals = {goal.id for goal in system.goals}
    each = bool(subject.model.flaws) and not asked
    safety = asked or subject.model.flaws or None
    fair = options["liveness"] or bool(goals & set(asked)) or bool(subject.mutant and subject.mutant.liveness)
    result = lively = None
    stopped = ""
    try:
        with progress() as show:
            on_progress = of_states(show)
            if options["walks"]:
                result = simulate(
                    system,
                    seed=options["seed"],
                    walks=options["walks"],
                    length=options["length"],
                    limits=limits,
                    properties=safety,
                    on_progress=on_progress,
                )
            else:
                result = explore(
                    system,
                    limits=limits,
                    symmetry=options["symmetry"],
                    properties=safety,
                    every_property=each,
                    on_progress=on_progress,
                )
            if limits.seconds is not None:  # the two searches share the time
                limits = limits._replace(seconds=round(max(limits.seconds - result.seconds, 0), 1))
            lively = check_liveness(system, asked or None, limits=limits, on_progress=on_progress) if fair else None
    except NotSymmetric as error:
        raise click.UsageError(f"{error}; use --no-symmetry") from None
    except KeyboardInterrupt:
        stopped = "interrupted"
    except MemoryError:
        stopped = "out of memory: take smaller bounds, set --max-memory, or try `coxless fuzz`"
    if stopped:
        click.echo(f"The search has not ended: {stopped}", err=True)
    if result is None or (stopped and not result.counterexamples):
        context.exit(EXIT[Verdict.UNDETERMINED])
    code = _code(result, lively)
    traces = _traces(system, result, lively, shortest=not options["walks"])
    saved = save_counterexamples(options["output"], f"check-{_file_name(what)}", traces)
    properties = judged(system, result, safety, lively, asked or None)
    if options["as_json"]:
        whole = {**report.result_json(result), "safety": str(result.verdict), "verdict": VERDICT[code]}
        whole |= {"bounds": bounds_of(system), "properties": [each._asdict() for each in properties]}
        if lively is not None:
            whole["liveness"] = report.liveness_json(lively)
        whole["traces"] = {name: str(path) for name, path in saved.items()}
        click.echo(json.dumps({**whole, "exit_code": code}, ensure_ascii=False, indent=1))
    else:
        _show(system, result, lively, properties, actions=options["actions"])
    if code:
        click.echo(f"To reproduce: {as_given(context)}", err=options["as_json"])
    if code == EXIT[Verdict.VIOLATED] and not traces:
        click.echo("No trace is saved: what fails is that no run reaches a situation.", err=options["as_json"])
    for name, path in saved.items():
        click.echo("\n".join(("", *about_saved(path, traces[name]))), err=options["as_json"])
    context.exit(code)


def _property(what: str, system: System, given: str) -> str:
    known = (*claims.properties(system), DEADLOCK)
    found = find(given, known)
    if found is None:
        raise click.UsageError(f"{what} has no property {given!r:.200}; {advice(given, known)}")
    return found


def _file_name(what: str) -> str:
    return re.sub(r"[^\w.]+", "-", what.strip().lower())


def _traces(
    system: System, result: Result, lively: LivenessResult | None, *, shortest: bool
) -> dict[str, itf.TraceFile]:
    """A trace for each violated property."""
    traces: dict[str, itf.TraceFile] = {}

    def add(name: str, wrong: str, run: Trace, loop: int | None, how: str) -> None:
        prose = f"Found by `coxless check` in {system.name}: {how}."
        file = itf.trace_file(
            system, run, title=f"{name} is violated", prose=prose, broken=name, wrong=wrong, loop=loop
        )
        traces.setdefault(name, file)

    for found in (goal_of(system, each) for each in result.counterexamples):
        add(found.property, found.wrong, found.trace, None, "a shortest run" if shortest else "a random walk")
    for lasso in lively.lassos if lively else ():
        add(lasso.goal, lasso.wrong, *unrolled(lasso), "a fair run that never reaches its goal")
    return traces


def _mebibytes(number: int | None) -> int | None:
    return None if number is None else number << 20


def _code(result: Result, lively: LivenessResult | None) -> int:
    verdicts = [result.verdict] + ([] if lively is None else [lively.verdict])
    if Verdict.VIOLATED in verdicts or (result.verdict is Verdict.HOLDS and not all(result.reached.values())):
        return EXIT[Verdict.VIOLATED]
    return EXIT[Verdict.UNDETERMINED if Verdict.UNDETERMINED in verdicts else Verdict.HOLDS]


def _show(
    system: System, result: Result, lively: LivenessResult | None, properties: Sequence[Judged], *, actions: bool
) -> None:
    for found in result.counterexamples:
        report.to_console(report.counterexample(system, goal_of(system, found)))
        click.echo()
    if lively is not None:
        for lasso in lively.lassos:
            report.to_console(report.lasso(system, lasso))
            click.echo()
    if actions:
        report.to_console(report.actions_taken(result))
        click.echo()
    report.to_console(report.summary(result, "" if lively is None else ", every state"))
    if lively is not None:
        report.to_console(report.liveness_summary(lively))
    report.to_console(scope(system, properties))


@click.command()
@click.argument("names", nargs=-1, metavar="[MODEL|MUTANT]...")
@seconds_option("Stop the search of each mutant after this many seconds.")
@click.option("--max-memory", type=click.IntRange(1), metavar="MIB", help="Stop a search that uses this much memory.")
@click.option("--list", "only_list", is_flag=True, help="List the mutants without checking them.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@click.pass_context
def mutants(context: click.Context, /, names: tuple[str, ...], only_list: bool, as_json: bool, **options: Any) -> None:
    """Remove each safety measure (guard) of a model in turn, and check that the resulting mutant violates a property.

    The models are `hardened` (the default), `savepoints`, `mirrors`, `failover`, `hosts` and `fencing`. Without a name,
    --list shows the mutants of them all. `--list training` shows those of `DataParallel`'s state machine, for `coxless
    check`.

    Exit code: 0 every mutant is killed, except those listed as equivalent; 1 a mutant survives, or an equivalent one is
    killed; 2 wrong usage; 3 a limit was reached.
    """
    if only_list:
        _list_mutants([subject_for("check", name) for name in names] or [*map(Subject, taken_by("mutants"))])
        return
    subjects = [subject_for("mutants", name) for name in names] or [Subject(PROTOCOL)]
    named = [each for model, guard in subjects for name, each in model.mutants().items() if guard in ("", name)]
    limits = Limits(seconds=options["seconds"], memory=_mebibytes(options["max_memory"]))
    results: list[MutantResult] = []
    with progress() as show:
        for number, each in enumerate(named, start=1):
            results.append(check_mutant(each, limits, of_states(show, f"{each.guard} ({number} of {len(named)}): ")))
    survivors = [
        each.mutant.guard for each in results if each.verdict is Verdict.HOLDS and each.mutant not in EQUIVALENT
    ]
    refuted = [each.mutant.guard for each in results if each.verdict is Verdict.VIOLATED and each.mutant in EQUIVALENT]
    unknown = [each.mutant.guard for each in results if each.verdict is Verdict.UNDETERMINED]
    code = 1 if survivors or refuted else 3 if unknown else 0
    if as_json:
        click.echo(json.dumps({"mutants": [report.mutant_json(each) for each in results], "exit_code": code}, indent=1))
    else:
        report.to_console(report.mutant_table(results, EQUIVALENT))
    for guards, what in (
        (survivors, "survives"),
        (refuted, "is killed, though argued equivalent"),
        (unknown, "is undetermined"),
    ):
        for guard in guards:
            click.echo(f"{guard} {what}. To reproduce: {command_line(['check', guard])}", err=as_json)
    context.exit(code)


def _list_mutants(subjects: Sequence[Subject]) -> None:
    for model in dict(subjects):
        guards = [guard for guard in model.guards() if {(model, ""), (model, guard)} & {*subjects}]
        report.to_console(report.mutant_list(model, guards) if guards else f"{model.name} has no mutants")
        click.echo()


def _trace_page(command: click.Command, given: Mapping[str, str]) -> Page:
    subject = chosen(command, given) or Subject(PROTOCOL)
    model, (short, whole) = subject.model, texts(command, "")
    sizes = [flag(model.term(each)) for each in ("ranks", "iterations")]
    groups = {"Output": ["--output"]}
    if not subject.guard:
        groups = {f"Random runs of {model.name}": ["--kind", *sizes, "--length", "--seed", "--count"], **groups}
        short = short.replace("Exit code", f"For --kind, {_kinds_of(model)}.\n\nExit code")
    if "what" not in given:
        groups["The named traces"] = ["--list", "--corpus", "--check"]
    common = ("--kind", *sizes, "--seed", "--count", "--output", "--list")
    return Page(subject.name if "what" in given else "", short, whole, groups, common)


class _TraceCommand(PagedCommand):
    """Answers a fault budget of the other commands, such as --losses, with the option that serves here."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            budget = error.option_name.removeprefix("--").replace("-", "_")
            if budget not in (*FAULTS, *JOB_HELP):
                raise
            kind = find(singular(budget), KINDS) or "FAULT"
            raise click.UsageError(
                f"trace has no {error.option_name}: give --kind {kind} for each fault", ctx
            ) from None


@click.command(cls=_TraceCommand, page=_trace_page)
@model_argument("trace")
@click.option(
    "--corpus",
    "folder",
    type=click.Path(path_type=Path, file_okay=False),
    help="Write all named traces, the corpus, to this folder.",
)
@click.option(
    "--check", "compare", is_flag=True, help="With --corpus: write nothing, and compare its files with the model."
)
@click.option(
    "--kind",
    "kinds",
    multiple=True,
    type=Name("fault", KINDS),
    metavar="FAULT",
    help="Generate random runs with this fault. May be repeated. "
    + " ".join(f"{each.name}: {', '.join(dict.fromkeys(each.fault_kinds().values()))}." for each in taken_by("trace")),
)
@click.option(
    "--length",
    "--steps",
    type=click.IntRange(1, MOST_STEPS),
    default=60,
    show_default=True,
    help="Maximum number of steps of a run. Without it, runs of the models of whole jobs go on to their end.",
)
@click.option("--seed", type=int, default=0, show_default=True, help="The seed of the random runs.")
@click.option("--count", type=click.IntRange(1, ATTEMPTS), default=1, show_default=True, help="How many runs to write.")
@click.option("--ranks", type=click.IntRange(1, 8), default=3, show_default=True, help="The number of ranks.")
@click.option("--iterations", type=POSITIVE, default=3, show_default=True, help="Iterations per run.")
@click.option("--machines", type=click.IntRange(1, 8), help="The number of machines, for mirrors and failover.")
@click.option("--ballots", type=POSITIVE, help="How many Paxos ballots may begin, for failover.")
@output_option
@click.option("--list", "only_list", is_flag=True, help="List the named traces, which come with coxless.")
@click.pass_context
def trace(
    context: click.Context, /, what: str, folder: Path | None, compare: bool, kinds: tuple[str, ...], **options: Any
) -> None:
    """Write failure traces, which are runs of the model as JSON (ITF): random ones, a mutant's, or all named ones.

    --corpus DIR writes the shortest trace of each flaw of the naive protocol, of each mutant of the hardened
    protocol, and of each property that a stale read can violate. It also writes one run for each condition under which
    a store loss does damage. The files are the same each time. They come with coxless as the named traces, which --list
    shows: `coxless picture`, `coxless replay` and `coxless explore` take such a name in place of a file.

    --kind FAULT writes random runs of the model, as input for tests. The fault strikes when all ranks
    train, and the run goes on until the job has recovered. A warning says if the bounds have no room for that.

    A mutant, such as `mirrors:mirror_first`, needs no option: its shortest counterexample is written.

    Exit code: 0 done, 1 the corpus differs or too few runs were found, 2 wrong usage.
    """
    subject = subject_for("trace", what)
    given = {
        name for name in context.params if context.get_parameter_source(name) is not click.core.ParameterSource.DEFAULT
    }
    if subject.guard and given - {"what", "output"}:
        raise click.UsageError(
            f"a mutant takes only --output. For other bounds: {command_line(['check', subject.name])}"
        )
    if "what" in given and not subject.guard and not kinds:
        raise click.UsageError(f"give --kind FAULT: {_kinds_of(subject.model)}. --list and --corpus take no model")
    if (folder is not None) + bool(kinds or subject.guard) + options["only_list"] != 1:
        raise click.UsageError("give either --corpus DIR or --kind FAULT, or --list to see the named traces")
    if compare and folder is None:
        raise click.UsageError("--check compares a corpus: give --corpus DIR")
    try:
        if options["only_list"]:
            report.to_console(report.trace_list({name: itf.read(path) for name, path in named_traces().items()}))
        elif subject.guard:
            _write_runs([(_file_name(subject.name), mutant_trace(subject).file)], options["output"])
        elif folder is None:
            _write_random_runs(subject.model, kinds, options, given)
        elif not compare:
            for path in corpus.regenerate(folder, corpus.entries()):
                click.echo(str(path))
        elif differing := list(corpus.differences(folder, corpus.entries())):
            click.echo("\n".join(differing))
            click.echo(f"To write them again: {command_line(['trace', '--corpus', str(folder)])}")
            context.exit(1)
    except corpus.NotFound as error:
        raise click.ClickException(str(error)) from None
    except itf.CorruptTrace as error:
        raise WrongInput(str(error)) from None
    except BrokenPipeError:
        raise  # click ends quietly
    except OSError as error:
        raise WrongInput(f"{error.filename or 'a trace'} cannot be written: {error.strerror}") from None


def _kinds_of(model: Entry) -> str:
    return f"{model.name} has {', '.join(dict.fromkeys(model.fault_kinds().values()))}"


def _write_random_runs(model: Entry, kinds: Sequence[str], options: dict[str, Any], given: set[str]) -> None:
    for kind in (each for each in kinds if each not in model.fault_kinds()):
        other = next(each.name for each in taken_by("trace") if kind in each.fault_kinds())
        raise click.UsageError(f"{_kinds_of(model)}, and no {kind}: {command_line(['trace', other, '--kind', kind])}")
    bounds = {name: options[name] for name in ("ranks", "iterations", "length", "seed", "count")}
    bounds |= bounds_given(model, {name: options[name] for name in given & options.keys()}).sizes
    if "length" not in given and (length := model.trace_length(bounds["ranks"], bounds["iterations"])):
        bounds["length"] = min(length, MOST_STEPS)
    ranks, iterations = model.term("ranks"), model.term("iterations")
    try:
        runs = model.fault_traces([model.fault_kinds()[each] for each in kinds], **bounds)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    made = _write_runs(runs, options["output"])
    if cut_short := sum(prose.endswith(NO_RECOVERY) for prose in made):
        advice = f"raise --length, --{iterations} or --{ranks}"
        click.echo(f"Warning: {cut_short} of {len(made)} runs end before the job has recovered: {advice}", err=True)
    if len(made) < options["count"]:
        within = f"{bounds['ranks']} {ranks}, {bounds['iterations']} {iterations} and {bounds['length']} steps"
        raise click.ClickException(
            f"found {len(made)} of {options['count']} scenarios with {', '.join(kinds)} in {within}; raise these bounds"
        )


def _write_runs(runs: Iterable[tuple[str, itf.TraceFile]], output: Path) -> list[str]:
    """Write the runs as --output says, and return their descriptions."""
    made, hints = list[str](), []
    for name, run in runs:
        path = output / f"{name}{itf.SUFFIX}"
        if names_a_file(output):
            path = output.with_name(f"{itf.stem(output)}-{len(made)}{itf.SUFFIX}") if made else output
        itf.write(path, run)
        click.echo(str(path))
        made.append(run.prose)
        hints = list(next_commands(str(path), run.system))
    for line in hints:
        click.echo(line, err=True)  # scripts read the paths from stdout
    return made
