"""The headline figures of the README and the manual, from the tables in bench/results."""

import json
import re
import textwrap
from collections.abc import Sequence
from pathlib import Path

from bench.goodput.report import comparison, measured, origin, spread
from bench.goodput.settings import LARGE_STRESS, STRESS
from bench.goodput.systems import DEFAULT
from bench.publish import RESULTS, column

_RESULTS = Path(__file__).resolve().parents[2] / RESULTS
_KILL = "the survivors' pause, frozen, tiny, by its sockets"
"""The row of recovery.md that has no launcher, and the default timeouts."""
_SAMPLES = {
    "random_mutants": ("launcher and checkpoints", "the tests"),
    "random_mutants-core": ("protocol and runtime", "the tests"),
    "random_mutants-training": ("`training/` and `hosts/`", "the tests"),
    "random_mutants-training-hypothesis": ("`training/` and `hosts/`", "the generated loops alone"),
    "random_mutants-crew-hypothesis": ("the runtime's core", "the replay alone"),
    "random_mutants-protocol-hypothesis": ("protocol", "the replay alone"),
}
"""The result of a mutation sample -> the code that is mutated, and what judges it."""


def _read(name: str) -> str:
    return (_RESULTS / name).read_text(encoding="utf-8")


def _tracked(title: str, name: str = "savepoints.md") -> list[float]:
    """A column of a result, without the control's rows."""
    lines = _read(name).splitlines()
    kept = [line for line in lines if "unmodified twice" not in line]
    return column("\n".join(kept), title)


def _range(values: Sequence[float], digits: int) -> str:
    return f"{min(values):.{digits}f} to {max(values):.{digits}f}"


def _overhead(name: str) -> str:
    percent = [round(100 * (ratio - 1)) for ratio in _tracked("times as long in all", name)]
    return f"{_range(percent, 0)} % longer with steps of {_range(_tracked('unmodified step', name), 0)} ms"


def _figure(name: str, *labels: str) -> float:
    """The first number after these leading cells of a result's row. Raises ValueError if there is no such row."""
    start = re.escape(f"| {' | '.join(labels)} | ")
    if (found := re.search(rf"^{start}([\d.]+)", _read(name), re.MULTILINE)) is None:
        raise ValueError(f"{name} has no row {', '.join(labels)!r}")
    return float(found[1])


def _iteration() -> str:
    milliseconds = [each / 1000 for each in column(_read("advance.md"), "median")]
    return f"{_range(milliseconds, 1)} ms with {_range(column(_read('advance.md'), 'ranks'), 0)} ranks"


def _times_the_barrier() -> str:
    return f"{_range(column(_read('advance.md'), 'times the torch elastic'), 2)} times torch's elastic barrier"


def _pause_after_a_kill() -> str:
    return f"{_figure('recovery.md', _KILL):.2f} s"


def _pause_after_a_lost_machine(system: str = "coxless") -> str:
    return f"{_figure('network.md', 'a machine vanishes', system):.1f} s"


def protocol() -> str:
    """The README's table of what an iteration costs, and how long a fault holds up the survivors."""
    peer = _read("advance_torchft.md")
    times, ranks = column(peer, "torchft quorum + commit"), column(peer, "ranks")
    torchft = f"{_range(times, 1)} times as long, with up to {max(ranks):.0f} ranks"
    default, tuned = (_pause_after_a_lost_machine(f"torchft, {kind}") for kind in ("defaults", "tuned"))
    rows = (
        ("An iteration without faults", f"{_iteration()}: {_times_the_barrier()}", torchft),
        ("The survivors' pause after a kill", _pause_after_a_kill(), "-"),
        ("Their pause after a lost machine", _pause_after_a_lost_machine(), f"{default}, or {tuned} if tuned"),
    )
    return "| what | coxless | torchft |\n|---|---|---|\n" + "\n".join(f"| {' | '.join(row)} |" for row in rows)


def gpu() -> str:
    """The README's paragraph on a step, a kill and a checkpoint on a GPU."""
    steps, checkpoint = _read("gpu-steps.md"), _read("gpu-checkpoint.md")
    alone = [at for at, ranks in enumerate(column(steps, "ranks")) if ranks == 1]
    ours, peer, plain = (
        [column(steps, title)[at] for at in alone] for title in ("coxless / plain", "torchft / plain", "plain, ms")
    )
    text = (
        f"On [one H200](bench/README.md#on-a-gpu), one rank's step of {_range(plain, 0)} ms takes {_range(ours, 2)} "
        f"times as long with `DataParallel` as in plain torch, and {_range(peer, 2)} times with torchft. On NCCL, the "
        f"survivors of a kill pause for {max(column(_read('gpu-kill.md'), 'coxless, s')):.1f} s. A checkpoint of "
        f"{column(checkpoint, 'state')[0]:.0f} GB pauses the training for {max(column(checkpoint, 'pause')):.2f} s."
    )
    return textwrap.fill(text, 110, break_on_hyphens=False)


def overhead() -> str:
    """The README's sentence on the cost without faults."""
    return (
        f"In its first minutes without faults, a script with savepoints takes {_overhead('savepoints.md')},\n"
        f"and {_overhead('steps.md')}."
    )


def summary() -> str:
    """The table that opens the performance page."""
    cells = {cell["system"]: cell for cell in measured(json.loads(_read("goodput.json")), STRESS)}
    ways = {"data_parallel": "on `DataParallel`", DEFAULT: "with savepoints"}
    goodputs = (
        f"{spread(cells[key]['with_kills'], digits=0, times=100)} % {way}" for key, way in ways.items() if key in cells
    )
    rows = {
        "One iteration of the protocol": _times_the_barrier(),
        "The survivors' pause after a kill": f"{_pause_after_a_kill()}, with a tiny model and a step of 0.1 s",
        "Their pause after a lost machine": _pause_after_a_lost_machine(),
        f"[Goodput](#goodput) with a kill every {cells[DEFAULT]['gap']:.0f} s": ", and ".join(goodputs),
        "Training with savepoints, without faults": f"{_overhead('savepoints.md')}, in the first minutes",
        "The same with very short steps": _overhead("steps.md"),
        "The pause of a savepoint": f"{_range(_tracked('later pauses'), 1)} times a plain copy of the state",
        "A warm restart": f"{_range(_tracked('beyond the set-up'), 1)} s, plus the script's set-up",
    }
    return "| what | measured |\n|---|---|\n" + "\n".join(f"| {name} | {value} |" for name, value in rows.items())


def goodput() -> str:
    """The systems under frequent kills, with the date and the machine."""
    results = json.loads(_read("goodput.json"))
    cells, large = measured(results, STRESS), measured(results, LARGE_STRESS)
    first, kills = cells[0], min(cell["kills"] for cell in cells)
    setting = (
        f"{first['title']} of state, {first['work']['ranks']} ranks, {kills} kills about {first['gap']:.0f} s apart."
    )
    text = textwrap.fill(f"{origin(cells + large)} {setting}", 110, break_on_hyphens=False)
    return f"{text}\n\n{comparison(cells, large)}"


def mutation() -> str:
    """The table of mutation scores in bench/README.md, each with a link to its result."""
    rows = ["| mutated code | judged by | caught, % (95 % interval) |", "|---|---|---|"]
    for name, (code, judge) in _SAMPLES.items():
        found = re.search(r"([\d.]+) %\*\* \(95 % Wilson interval: (\d+ to \d+) %\)", _read(f"{name}.md"))
        if found is None:
            raise ValueError(f"{name}.md has no score")
        rows.append(f"| [{code}](results/{name}.md) | {judge} | {found[1]} ({found[2]}) |")
    return "\n".join(rows)
