"""The `coxless` command, with `serve`, `run` and `status`.

Other packages add commands by entry points "coxless.commands".

Exit codes:
    - 0: all is well. So it is for a spare that was never needed, for `hypothesis` and `fuzz` if no run has failed in
      their time, and for `validate` if it could check only the protocol and prints `training not checked`.
    - 1: a violation, a difference or a failure. A search stops at its first violation, and leaves the other properties
      `undetermined`.
    - 2: wrong usage, unreadable input, or an extra or a program that is not installed.
    - 3: a limit of time, states or memory came first. A search of all states looks at the clock only every few thousand
      states, so it can overrun `--seconds`.
    - 130: Ctrl-C has ended `run`, `cover`, `hypothesis`, `fuzz` or `replay`.
"""

import difflib
import importlib.metadata
import re
from functools import partial
from typing import Any

import click

from coxless.cli import grouped_help, help_pages
from coxless.cli.checkpoints_command import checkpoints, export
from coxless.cli.run_command import run
from coxless.cli.store_commands import serve, status
from coxless.errors import CoxlessError
from coxless.launcher.reaper import leave_pid_1_to_a_reaper
from coxless.launcher.torch_environment import hide_torch_backtraces, quiet_torch
from coxless.protocol.version import __version__

ENTRY_POINTS = "coxless.commands"

# The commands by use. `coxless --help` leads with the first two of each. Taken from the commands themselves, the
# summaries would need imports that take a second or two.
_USES = {
    "Train": {
        "run": "Run a script as several ranks, and restart the ranks that fail.",
        "status": "Show what a job's ranks are doing, and whom they wait for.",
        "doctor": "Check that this cluster can run a job, and say what to fix.",
        "checkpoints": "List and verify the checkpoints in a folder.",
        "export": "Export a checkpoint as safetensors, or for other tools.",
        "serve": "Run a store server until Ctrl-C or SIGTERM.",
    },
    "Run property tests": {
        "hypothesis": "Search for a failing run with Hypothesis, and shrink it.",
        "check": "Check the properties in every state, and save a failure.",
        "fuzz": "Check the properties on random runs, and save a failure.",
        "verify": "Check the model within large bounds, and print a table.",
        "mutants": "Remove each safety measure in turn, and expect a violation.",
        "simulate": "Run the whole library in a simulated world, with faults.",
        "prove": "Prove that the protocol is safe for any number of ranks.",
        "refinement": "Check within bounds that the proof describes the model.",
    },
    "Generate failure traces": {
        "trace": "Generate traces with faults, or list the named ones.",
        "picture": "Draw a trace as SVG, HTML or Mermaid.",
        "explore": "Step through the model or a trace, in a browser.",
    },
    "Compare model with implementation": {
        "replay": "Let the library take the steps of a trace on a real store.",
        "validate": "Check the recording of a real run against the model.",
        "cover": "Replay every transition of the model on a real store.",
        "report": "Write an HTML report on a recorded run.",
        "mapping": "Print which model action is which store operation.",
    },
}
_LEADING = 2
# Distributions whose name is not that of their module.
_DISTRIBUTIONS = {"sklearn": "scikit-learn", "z3": "z3-solver"}


class _NotInstalledError(click.ClickException):
    """A command needs a module that is not installed. It exits with 2, since 1 would read as a failed check."""

    exit_code = 2


class _Commands(click.Group):
    """A click group that imports each subcommand only when it is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*self.commands, *_entry_points()})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self.commands:
            return self.commands[cmd_name]
        entry = _entry_points().get(cmd_name)
        if entry is None:
            return None
        try:
            command = entry.load()
        except ModuleNotFoundError as error:
            raise _NotInstalledError(_missing(cmd_name, error.name or "")) from None
        return command if isinstance(command, click.Command) else None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        asked = _usual_spelling(args[0])
        if asked == "run":
            leave_pid_1_to_a_reaper()
        quiet_torch()  # before the command's module can import torch, which reads its log level once
        if asked in ("run", "status", "doctor"):
            hide_torch_backtraces()
        close = difflib.get_close_matches(asked, self.list_commands(ctx), n=1)
        if close and close[0] != asked and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. Did you mean {close[0]!r}?")  # click knows only the imported ones
        name, command, rest = super().resolve_command(ctx, args)
        if command is not None and not ctx.resilient_parsing and any(name in names for names in _USES.values()):
            own = partial(help_pages.page_of, command) if name in ("run", "doctor") else None
            context = click.Context(command, ctx, name, **command.context_settings)
            grouped_help.print_if_asked(context, rest, getattr(command, "help_page", own))
        return name, command, rest

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except ModuleNotFoundError as error:  # commands put off their slow imports
            raise _NotInstalledError(_missing(ctx.invoked_subcommand or "", error.name or "")) from None
        except (click.ClickException, CoxlessError) as error:
            if _lacks_a_module(error):  # an option needs an extra, which the message names
                raise _NotInstalledError(str(error)) from None
            raise

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        installed = self.list_commands(ctx)
        others = {name: "" for name in installed if not any(name in summaries for summaries in _USES.values())}
        width = max(map(len, installed))
        more = []
        for use, summaries in (*_USES.items(), ("Other commands", others)):
            names = [name for name in summaries if name in installed]
            leading = names if ctx.meta.get("help_all") or use not in _USES else names[:_LEADING]
            if leading:
                with formatter.section(use):
                    formatter.write_dl([(name.ljust(width), summaries[name]) for name in leading])
            more += names[len(leading) :]
        if more:
            with formatter.section("More commands"):
                formatter.write_text(", ".join(more))


def _print_all_commands(context: click.Context, _: click.Parameter, asked: bool) -> None:
    if asked and not context.resilient_parsing:
        context.meta["help_all"] = True
        click.echo(context.get_help())
        context.exit()


def _usual_spelling(token: str) -> str:
    """Normalize a command, option or choice to lower case with dashes: `--lost_replies` becomes `--lost-replies`."""
    return token.replace("_", "-").lower() if len(token) > 1 else token


def _entry_points() -> dict[str, importlib.metadata.EntryPoint]:
    return {entry.name: entry for entry in importlib.metadata.entry_points(group=ENTRY_POINTS)}


def _lacks_a_module(error: BaseException | None) -> bool:
    """Whether a missing module has led to the error."""
    return error is not None and (isinstance(error, ModuleNotFoundError) or _lacks_a_module(error.__context__))


def _missing(command: str, module: str) -> str:
    """Return the error message for a command that lacks a module, with the pip extra that installs it."""
    if module == "coxless.savepoints":
        return f"this use of 'coxless {command}' needs the package {module}, which is missing: reinstall coxless"
    distribution = _DISTRIBUTIONS.get(module.partition(".")[0], module.partition(".")[0]).lower().replace("_", "-")
    extras: dict[str, set[str]] = {}
    for requirement in importlib.metadata.requires("coxless") or ():
        name = re.match(r"[\w.-]+", requirement)
        extra = re.search(r"extra == ['\"]([\w-]+)['\"]", requirement)
        if name and extra:
            extras.setdefault(extra.group(1), set()).add(name.group().lower().replace("_", "-"))
    having = [extra for extra, names in extras.items() if distribution in names]
    if having:
        extra_name = min(having, key=lambda extra: len(extras[extra]))  # the smallest one
        return f"'coxless {command}' needs the extra '{extra_name}': pip install 'coxless[{extra_name}]'"
    return f"'coxless {command}' cannot be loaded: the module {module!r} is not installed"


@click.group(
    cls=_Commands, context_settings={"help_option_names": ["-h", "--help"], "token_normalize_func": _usual_spelling}
)
@click.version_option(__version__, package_name="coxless", message="%(package)s %(version)s")
@click.option(
    "--help-all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_all_commands,
    help="Say what each command does, and exit.",
)
def main() -> None:
    """Fault-tolerant PyTorch training, and the tools that check its protocol. There are two ways to train.

    1. On the protocol: the ranks call `coxless.join`, alone or with `DataParallel`, and agree on each iteration over a
    store such as `coxless serve`. The survivors of a crash go on, and `coxless run` can restart the dead.

    2. An existing script, with any parallelism: start it with `coxless run` in place of torchrun. After a fault all
    ranks restart from a savepoint, which is a checkpoint in host memory.
    """


for _command in (run, serve, status, checkpoints, export):
    main.add_command(_command)
