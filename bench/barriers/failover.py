"""Measures how long a crew stalls when one of three etcd members fails: `python -m bench.barriers.failover`.

Three ranks, as threads, advance without a pause. The member that they use is killed or stopped. The stall is the
longest advance of any rank.
"""

import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import click

import coxless
from bench import command_line, provenance
from coxless_traces.testkit.local_etcd import LocalEtcd

RANKS = MEMBERS = 3
BEFORE, AFTER = 10, 20
"""The iterations before the fault, and after it."""


def stall(cluster: LocalEtcd, run: str, *, leader: bool, kill: bool) -> tuple[float, bool]:
    """The longest advance (s), and whether a rank was left out."""
    victim = (cluster.await_leader() + (0 if leader else 1)) % MEMBERS
    with closing(coxless.connect(cluster.address(run))) as store:
        first = store._session.cluster.current  # all clients of a process begin at this place of the address
    ports = [cluster.ports[(victim - first + place) % MEMBERS] for place in range(MEMBERS)]
    address = f"etcd://{','.join(f'127.0.0.1:{port}' for port in ports)}/{run}"
    done = threading.Barrier(RANKS, timeout=120)

    def rank(number: int) -> tuple[float, bool]:
        longest, left_out = 0.0, False
        with coxless.join(address, rank=number, world_size=RANKS) as crew:
            iteration = crew.advance()
            while iteration.number < BEFORE + AFTER:
                if number == 0 and iteration.number == BEFORE:
                    (cluster.kill if kill else cluster.pause)(victim)
                began = time.perf_counter()
                iteration = crew.advance()
                longest = max(longest, time.perf_counter() - began)
                left_out |= iteration.world_size < RANKS
            done.wait()
            if number == 0:
                cluster.resume(victim)
        return longest, left_out

    with ThreadPoolExecutor(RANKS) as pool:
        seconds, left_out = zip(*pool.map(rank, range(RANKS)), strict=True)
    cluster.start()
    return max(seconds), any(left_out)


@click.command(help=__doc__)
@click.option("--rounds", type=click.IntRange(1), default=4, show_default=True, help="How often each fault happens.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(rounds: int, out: Path) -> None:
    logging.disable(logging.WARNING)
    lines = [
        f"{provenance(command_line('bench.barriers.failover'))}: {RANKS} ranks, {MEMBERS} etcd members on one disk, "
        f"each fault {rounds} times.",
        "",
        "| fault of the member in use | longest advance | runs that left a rank out |",
        "|---|---|---|",
    ]
    with LocalEtcd(MEMBERS, in_memory=False) as cluster:
        for leader in (True, False):
            for kill in (True, False):
                runs = [stall(cluster, f"run{len(lines)}-{each}", leader=leader, kill=kill) for each in range(rounds)]
                seconds, left_out = zip(*runs, strict=True)
                fault = f"{'SIGKILL' if kill else 'SIGSTOP'} of {'the leader' if leader else 'a follower'}"
                lines.append(f"| {fault} | {min(seconds):.2f} to {max(seconds):.2f} s | {sum(left_out)} |")
    out.mkdir(parents=True, exist_ok=True)
    (out / "etcd.md").write_text("\n".join(lines) + "\n", encoding="utf-8")
    click.echo("\n".join(lines))


if __name__ == "__main__":
    main()
