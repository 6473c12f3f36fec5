"""Mirror, upload and download of one large tensor where each connection is limited, against one stream.

All traffic stays on the loopback. The bucket is on the tests' S3 server, which runs in this process.

That server reads the whole object for each range, which takes seconds and limits the gain at the higher rate.
"""

import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from importlib import import_module
from pathlib import Path
from statistics import median
from unittest.mock import patch

import click
import pytest
import torch

from bench import command_line, provenance
from bench.recovery.mirrors.fetch import LOOPBACK, SAVED, slot_of
from bench.recovery.savepoints.__main__ import table
from coxless.launcher.records import Machine
from coxless.launcher.wire import Wire
from coxless.savepoints.checkpoints import stored_slots
from coxless.savepoints.images import Held
from coxless.savepoints.launcher.drivers.cluster import striping
from coxless.savepoints.launcher.drivers.cluster.transfer import Transfers
from coxless.savepoints.launcher.drivers.memory import Memory
from coxless.storage import files, transfers
from coxless.storage.objects import locate

COLUMNS = "transfer", "MiB", "limit, MiB/s", "one stream, s", "coxless, s", "times as fast (range)"
BURST = 0.01
"""Seconds of its rate that an idle connection saves up."""


@contextmanager
def limited(port: int, rate: float) -> Iterator[int]:
    """A port that leads to another, with so many bytes a second for each connection and direction."""

    def pump(source: socket.socket, target: socket.socket) -> None:
        due = 0.0
        with source, suppress(OSError):
            while data := source.recv(1 << 18):
                due = max(due, time.monotonic() - BURST) + len(data) / rate
                time.sleep(max(due - time.monotonic(), 0))
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)

    def accept() -> None:
        with suppress(OSError):
            while True:
                ends = listener.accept()[0], socket.create_connection((LOOPBACK, port))
                for pair in ends, ends[::-1]:
                    pair[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=pump, args=pair, daemon=True).start()

    with socket.create_server((LOOPBACK, 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)


def methods(stack: ExitStack, mib: int, rate: float) -> dict[str, Callable[[], None]]:
    """The three transfers of a slot of about that size. Each but the upload checks what has arrived."""
    memory, source, tensor = Memory([]), Transfers(), torch.rand((mib << 18) - 4096)
    slot = slot_of([tensor], memory)
    held = Held(SAVED, {range(1): [slot]})
    wire = stack.enter_context(closing(Wire(LOOPBACK, lambda message: source.answer(held, message), silence=60)))
    peer = Machine("", 0, 1, address=LOOPBACK, port=stack.enter_context(limited(wire.port, rate)), secret=wire.secret)

    tests = import_module("tests.s3")
    tests._no_real_account(stack.enter_context(pytest.MonkeyPatch.context()))
    s3 = tests.S3()
    stack.callback(s3.server.shutdown)
    s3.client.create_bucket(Bucket="bench")
    folder = locate(
        f"s3://bench/job?endpoint_url=http://{LOOPBACK}:{stack.enter_context(limited(s3.server.port, rate))}"
    )
    files.put(folder, "first", b"makes the client")
    checksums = {}

    def mirror() -> None:
        (image,) = Transfers().pull(
            wire, peer, Held(SAVED, {}), range(1), lambda _, size: memory.detached(size), lambda: None
        )
        assert image.tensor(*image.index.tensors).equal(tensor)

    def upload() -> None:
        with files.Files(folder, lambda: None) as output:
            output.create("slot").write(slot.read(0, slot.size))
            checksums.update(output.sync())

    def download() -> None:
        os.close(stored_slots.open_verified(folder / "slot", checksums["slot"], memory.detached, lambda: None))

    return {"mirror": mirror, "upload": upload, "download": download}


def pair(method: Callable[[], None]) -> tuple[float, float]:
    """Seconds with one stream, and as coxless runs it."""
    began = time.monotonic()
    with patch.object(striping, "STREAMS", 1), patch.object(transfers, "STREAMS", 1):
        method()
    between = time.monotonic()
    method()
    return between - began, time.monotonic() - between


@click.command(help=__doc__)
@click.option("--mib", type=click.IntRange(min=1), default=128, show_default=True, help="The size of the slot.")
@click.option(
    "--rate",
    "rates",
    type=click.IntRange(min=1),
    multiple=True,
    default=(2, 6),
    show_default=True,
    help="MiB/s of a connection.",
)
@click.option("--rounds", type=click.IntRange(min=1), default=2, show_default=True, help="Pairs for each row.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(mib: int, rates: tuple[int, ...], rounds: int, out: Path) -> None:
    rows = []
    for rate in rates:
        with ExitStack() as stack:
            for name, method in methods(stack, mib, rate << 20).items():
                pairs = [pair(method) for _ in range(rounds)]
                ratios = [one / many for one, many in pairs]
                times = (f"{median(each):.1f}" for each in zip(*pairs, strict=True))
                spread = f"{median(ratios):.1f} ({min(ratios):.1f} to {max(ratios):.1f})"
                rows.append((name, mib, rate, *times, spread))
    text = f"{provenance(command_line('bench.recovery.transfers'))}, with moto's S3.\n{table(COLUMNS, rows)}"
    out.mkdir(parents=True, exist_ok=True)
    (out / "transfers.md").write_text(text, encoding="utf-8")
    click.echo(text)


if __name__ == "__main__":
    main()
