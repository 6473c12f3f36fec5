"""`plain.py` on `coxless.elastic`, and the launchers of its machines."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch

PLAIN = Path(__file__).with_name("plain.py")
PRELOAD = ["torch.distributed.fsdp", "coxless.training.elastic.sharded.driver", "coxless.training.elastic.tracked"]
_PORT = {
    "import torch\n": "from datetime import timedelta\n\nimport coxless\nimport torch\n",
    "def main():": "@coxless.elastic({options})\ndef main():",
    "    losses = []\n    for epoch in range(3):": (
        "    state = coxless.track(model, optimizer, scheduler, loader, losses=[])\n"
        "    losses = state.losses\n"
        "    for epoch in state.range(3):"
    ),
}


def ported(folder, options="", changes=()):
    """The script with its three changes. options: of the decorator. changes: further pairs of old and new text."""
    text = PLAIN.read_text()
    for old, new in (*((old, new.format(options=options)) for old, new in _PORT.items()), *changes):
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    script = folder / "train.py"
    script.write_text(text)
    return script


def before(old, new):
    """A change for `ported` that inserts a text."""
    return old, new + old


def result_in(folder):
    return torch.load(folder / "result.pt")


def assert_same(result, usual, tolerance=0.0):
    torch.testing.assert_close(result, usual, rtol=0, atol=tolerance)


class Machine:
    """One line of `coxless run --sharded`."""

    def __init__(self, folder, *line):
        self._log = folder / f"launcher-{time.monotonic_ns()}.log"
        command = [sys.executable, "-m", "coxless", "run", "--sharded", "--backoff", "0", *map(str, line)]
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo"}
        environment.pop("COXLESS_RUN_ID", None)
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)

    @property
    def output(self):
        return self._log.read_text()

    def see(self, text):
        """Wait until it has printed this."""
        deadline = time.monotonic() + 180
        while True:
            ended = self.process.poll() is not None
            if text in self.output:
                return
            assert not ended and time.monotonic() < deadline, f"{text!r} was not printed"
            time.sleep(0.05)

    def end(self):
        return self.process.wait(180)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.send_signal(signal.SIGKILL)  # its ranks and stores end with it
        self.process.wait()
        print(self.output)
