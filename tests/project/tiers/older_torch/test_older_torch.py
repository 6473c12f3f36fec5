"""The library on torch 2.11, whose stores have no barrier command. These tests remove it from the installed torch."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from torch.distributed import TCPStore

from coxless.errors import UnfitStoreError
from coxless.stores.connect import refuse_unfit
from coxless.stores.listening import bind, listen

ROOT = Path(__file__).resolve().parents[4]


@pytest.mark.long
@pytest.mark.processes
def test_the_demo_keeps_its_promises_on_an_older_torch() -> None:
    # The accuracy that it has to reach is low, because it makes only a few steps.
    demo = [sys.executable, "-m", "examples.digits", "--steps", "60", "--accuracy", "0.1"]
    older = {"PYTHONPATH": str(Path(__file__).parent), "TORCH_CPP_LOG_LEVEL": "ERROR"}
    run = subprocess.run(
        demo, env=os.environ | older, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert "The stores have no barrier command." in run.stderr


@pytest.mark.slow
def test_a_server_that_knows_less_than_the_client_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """A server closes the connection at an unknown command. Here it does so because it has to add to a word."""

    def unknown(client: TCPStore, *_: object) -> None:
        client.set("rank_0_incarnation", "word")
        client.add("rank_0_incarnation", 1)

    server = listen(bind("127.0.0.1", 0), "127.0.0.1")
    with monkeypatch.context() as patch:
        patch.setattr(TCPStore, "queue_len", unknown)
        with pytest.raises(UnfitStoreError, match="was started with use_libuv=False"):
            refuse_unfit(server)
    if hasattr(TCPStore, "barrier"):
        monkeypatch.setattr(TCPStore, "barrier", unknown)
        with pytest.raises(UnfitStoreError, match="was started by an older torch, which has no barrier command"):
            refuse_unfit(server)
