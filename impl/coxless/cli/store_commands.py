"""`coxless serve` and `coxless status`."""

import sys
from pathlib import Path

import click

from coxless.cli.parameters import VariableArgument


@click.command()
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="The only address to listen on; 0.0.0.0: all addresses.",
)
@click.option(
    "--port",
    default=29400,
    show_default=True,
    type=click.IntRange(0, 65535),
    help="Port to listen on; 0: any free one.",
)
@click.option(
    "--log-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File for the server's log messages; without it they are discarded.",
)
def serve(host: str, port: int, log_file: Path | None) -> None:
    """Run a store server until Ctrl-C or SIGTERM. It is the TCPStore through which a job's ranks agree.

    When the server is ready, it prints one line of JSON: {"event": "ready", "host": …, "port": …, "pid": …}.

    There is no password: anyone who can reach the address can read and change the whole store.
    """
    from coxless import errors
    from coxless.stores import server

    try:
        server.serve(host, port, log_file=log_file)
    except errors.CoxlessError as error:
        raise click.ClickException(str(error)) from None


@click.command()
@click.argument("address", cls=VariableArgument, envvar="COXLESS_STORE")
@click.option("--watch", "-w", is_flag=True, help="Refresh the status until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON; with --watch, one object per line.")
@click.option("--keys", is_flag=True, help="Print the store's keys instead, each with its value and its meaning.")
def status(address: str, watch: bool, as_json: bool, keys: bool) -> None:
    """Show what the ranks of a running job are doing, and whom they wait for.

    ADDRESS is the job's store, as for 'coxless run --store', and defaults to COXLESS_STORE. 'coxless run' prints it
    when it starts a store. For a job with savepoints it may also be the checkpoint folder, or, if the job has no
    --store, any of the job's machines, with the port of its rendezvous endpoint.

    The command only reads. It watches for a second, or for up to ten to tell which ranks are silent. The exit code is 1
    if the store cannot be reached, or if no job has used it.
    """
    if keys and watch:
        raise click.UsageError("--keys looks once: leave out --watch")
    from coxless import errors
    from coxless.cli.crew_status import command
    from coxless.protocol.text import printable

    try:
        if keys:
            sys.exit(command.print_keys(address, as_json=as_json))
        sys.exit(command.status(address, watch=watch, as_json=as_json))
    except errors.CoxlessError as error:
        raise click.ClickException(printable(str(error), lines=True)) from None
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    except KeyboardInterrupt:
        sys.exit(130)
