"""Hosts for tests, each with a network, a host name, mounts and processes of its own.

The hosts are namespaces without a name. They are wired to a bridge in one more namespace, and have no other route. The
first process of each waits for the end of a pipe from the test, so everything on it ends when the test's process does.
All hosts share the file system, and work in one folder.

A `Cluster` can slow, limit and cut their links, lose packets, and put a NAT before each host. `python -m bench.network`
measures on the same hosts.
"""

import os
import random
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT, Popen
from typing import Literal, Self

import pytest

from coxless_traces.testkit.local_etcd import find_etcd
from tests.project.tiers import QUICK_START
from tests.project.tiers.polling import until

PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])
PATIENCE = 120.0
"""Seconds to wait for what takes a few on an idle machine."""

# It becomes the parent of all orphans: with SIGCHLD ignored, they leave no zombies.
_INIT = "import signal, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN); print('up', flush=True); sys.stdin.read()"
_KNOCK = """
import socket, statistics, sys, time
def knock():
    began = time.monotonic()
    try:
        socket.create_connection((sys.argv[1], 1), 30)
    except ConnectionRefusedError:
        return time.monotonic() - began
print(statistics.median(knock() for _ in range(int(sys.argv[2]))))
"""
_FAULTS = {
    "drop": "drop",
    # A reset has to pass, or the refusal would not reach the sender.
    "reject": "tcp flags & rst != rst reject with tcp reset",
    "large": "meta length > 600 drop",
}
_DRAWN = 2000
"""The losses of a host repeat after so many packets."""


def require(program: str, package: str) -> None:
    """Skip the test unless the program is installed."""
    if shutil.which(program, path=PATH) is None:
        pytest.skip(f"{program} is not installed: apt-get install {package}")


def _child(process: Popen[bytes]) -> int | None:
    try:
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    except OSError:
        return None
    return int(children[0]) if children else None


class Process:
    """A command that runs on a host."""

    def __init__(self, entering: Popen[bytes], log: Path) -> None:
        self._entering = entering
        self._log = log

    @property
    def output(self) -> str:
        """What it has printed so far, on both streams."""
        return self._log.read_text(errors="replace")

    @property
    def code(self) -> int | None:
        """Its exit code; minus the signal that ended it; None while it runs."""
        return self._entering.poll()

    def wait(self, seconds: float = PATIENCE) -> int:
        return self._entering.wait(seconds)

    def signal(self, number: int) -> None:
        """Send it a signal, unless it has ended."""
        while self.code is None:
            if (pid := _child(self._entering)) is not None:
                os.kill(pid, number)
                if number == signal.SIGCONT:  # nsenter stops when its child does
                    self._entering.send_signal(number)
                return
            time.sleep(0.01)


class Host:
    """One host. Its interface is `eth0`."""

    def __init__(self, name: str, address: str, folder: Path) -> None:
        self.name = name
        self.address = address
        self.folder = folder
        self.variables = {"PATH": PATH, "LANG": "C.UTF-8", "TMPDIR": str(folder), "PYTHONUNBUFFERED": "1"}
        """The environment of every command here."""
        self.variables |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0", **QUICK_START}
        self._processes: list[Process] = []
        namespaces = ["--net", "--uts", "--mount", "--pid", "--mount-proc", "--kill-child"]
        self._unshare = Popen(
            ["unshare", *namespaces, sys.executable, "-ISc", _INIT], stdin=PIPE, stdout=PIPE, stderr=STDOUT
        )
        assert self._unshare.stdout is not None
        if (said := self._unshare.stdout.readline()) != b"up\n":
            self._unshare.communicate()
            pytest.skip(f"no namespaces can be made here (root?): {said.decode().strip()}")
        self.pid = _child(self._unshare)
        """Its first process, as the test sees it."""

    @property
    def is_up(self) -> bool:
        return self._unshare.returncode is None

    @property
    def mac(self) -> str:
        """The hardware address of `eth0`, which a reboot keeps."""
        return f"02:00:00:00:00:{int(self.address.replace(':', '.').rpartition('.')[2]):02x}"

    def endpoint(self, port: int) -> str:
        """Its address with a port."""
        return f"[{self.address}]:{port}" if ":" in self.address else f"{self.address}:{port}"

    def received(self) -> int:
        """The bytes that have arrived at `eth0`."""
        return int(Path(f"/proc/{self.pid}/net/dev").read_text().partition("eth0:")[2].split()[0])

    def filter(self, table: str, hook: Literal["input", "output"], rules: str) -> None:
        """Add rules of nftables, for the packets that do not use the loopback."""
        require("nft", "nftables")
        chain = f"type filter hook {hook} priority 0; {hook[0]}if lo accept; {rules};"
        self.run(f"nft 'table inet {table} {{ chain {hook}s {{ {chain} }}; }}'")

    def _enter(self, line: str, variables: dict[str, object], output: int) -> Popen[bytes]:
        environment = {name: str(value) for name, value in (self.variables | variables).items() if value is not None}
        enter = ["nsenter", "--target", str(self.pid), "--net", "--uts", "--mount", "--pid"]
        shell = ["bash", "-c", f"cd {shlex.quote(str(self.folder))}\n{line}"]
        return Popen([*enter, *shell], env=environment, stdin=DEVNULL, stdout=output, stderr=STDOUT)

    def start(self, command: str, **variables: object) -> Process:
        """Start one command, written as for a shell. A variable that is None is not set."""
        log = self.folder / f"{self.name}.{len(self._processes)}.log"
        with log.open("wb") as file:
            self._processes.append(Process(self._enter(f"exec {command}", variables, file.fileno()), log))
        return self._processes[-1]

    def attempt(self, line: str, **variables: object) -> tuple[int, str]:
        """Run a line of shell to its end. Returns its exit code and its output."""
        process = self._enter(line, variables, PIPE)
        output, _ = process.communicate(timeout=PATIENCE)
        return process.returncode, output.decode(errors="replace")

    def run(self, line: str, **variables: object) -> str:
        """Run a line of shell that must succeed. Returns its output."""
        code, output = self.attempt(line, **variables)
        assert code == 0, f"{self.name}: {line}: exit code {code}: {output}"
        return output

    def close(self) -> None:
        """End every process here at once, like a loss of power."""
        if not self.is_up:
            return
        assert self.pid is not None
        os.kill(self.pid, signal.SIGKILL)
        for process in self._processes:
            process._entering.send_signal(signal.SIGCONT)  # the namespace ends only when nsenter has reaped its child
        self._unshare.communicate(timeout=PATIENCE)
        for process in self._processes:
            process.wait()


class Cluster:
    """The `hosts` h0, h1, …, and one more for servers, `store`. They know each other's names. Use it in `with`."""

    def __init__(self, folder: Path, hosts: int = 3, *, ipv6: bool = False) -> None:
        """ipv6: only the loopbacks have IPv4."""
        for program, package in (("ip", "iproute2"), ("unshare", "util-linux"), ("nsenter", "util-linux")):
            require(program, package)
        self.folder = folder
        prefix = "fd30::" if ipv6 else "10.30.0."
        addresses = {f"h{number}": f"{prefix}{100 + number}" for number in range(hosts)} | {"store": f"{prefix}1"}
        known = {"localhost": "127.0.0.1"} | addresses
        (folder / "etc-hosts").write_text("".join(f"{address} {name}\n" for name, address in known.items()))
        (folder / "etc-resolv.conf").write_text("nameserver 127.0.0.1\n")  # so an unknown name fails at once
        self._switch = Host("switch", "", folder)
        self._made = [self._switch]
        self._bridges = dict.fromkeys(addresses, "wires")
        """Where the cable of each host ends."""
        self._neighbours_are_fixed = False
        self._forgotten, self._flushes = _FAULTS["drop"], 0
        """What a NAT does with a packet of a forgotten connection, and how often it was flushed."""
        try:
            code, said = self._switch.attempt("ip link add name wires up type bridge")
            if code:
                pytest.skip(f"no bridge can be made here: {said.strip()}")
            *self.hosts, self.store = [self._plug_in(name, address) for name, address in addresses.items()]
        except BaseException:
            self.close()
            raise

    def _plug_in(self, name: str, address: str, *, up: bool = True) -> Host:
        host = Host(name, address, self.folder)
        self._made.append(host)
        # Only the network of the switch is entered: among its processes, the host has no number.
        cable = f"ip link add name {name} {'up' if up else 'down'} master {self._bridges[name]} type veth"
        cable += f" peer name eth0 address {host.mac} netns {host.pid}"
        assert (
            Popen(["nsenter", "--target", str(self._switch.pid), "--net", *cable.split()], env=host.variables).wait()
            == 0
        )
        network = f"{address}/64 nodad" if ":" in address else f"{address}/24"
        host.run(
            f"set -e; hostname {name}\n"
            "mount --bind etc-hosts /etc/hosts; mount --bind etc-resolv.conf /etc/resolv.conf\n"
            f"ip link set eth0 addrgenmode none; ip address add {network} dev eth0\n"
            "ip link set lo up; ip link set eth0 up"
        )
        return host

    @property
    def running(self) -> list[Host]:
        """The hosts that are not lost, with `store`."""
        return [host for host in (*self.hosts, self.store) if host.is_up]

    # --- Stores

    def serve(self, host: Host | None = None) -> str:
        """Start `coxless serve` on a host, by default on `store`. Returns its address."""
        host = host or self.store
        server = host.start(f"coxless serve --host {host.address}")
        self.until(lambda: '"ready"' in server.output, "coxless serve is ready")
        return f"{host.name}:29400"

    def etcd(self, flags: str = "") -> str:
        """Start an etcd on the host `store`. Returns the address of a run on it."""
        if (program := find_etcd()) is None:
            pytest.skip("etcd is not installed: apt-get install etcd-server")
        url = f"http://{self.store.address}:2379"
        server = self.store.start(
            f"{program} --data-dir etcd-data --listen-client-urls {url} --advertise-client-urls {url} {flags}"
        )
        self.until(lambda: "ready to serve client requests" in server.output, "etcd is ready")
        return "etcd://store/job"

    def etcd_on(self, *hosts: Host) -> str:
        """Start an etcd with a member on each of these hosts. Returns the address of a run on it."""
        if (program := find_etcd()) is None:
            pytest.skip("etcd is not installed: apt-get install etcd-server")
        peers = ",".join(f"{host.name}=http://{host.address}:2380" for host in hosts)
        members = [
            host.start(
                f"{program} --name {host.name} --initial-cluster {peers} "
                f"--{{listen,advertise}}-client-urls=http://{host.address}:2379 "
                f"--{{listen,initial-advertise}}-peer-urls=http://{host.address}:2380"
            )
            for host in hosts
        ]
        self.until(lambda: all("ready to serve client requests" in each.output for each in members), "etcd is ready")
        return f"etcd://{','.join(host.name for host in hosts)}/job"

    # --- Faults

    def lose(self, host: Host) -> None:
        """Make a host vanish: its peers see no connection close."""
        self._switch.run(f"ip link delete {host.name}")
        host.close()

    def replace(self, host: Host, *, up: bool = True) -> Host:
        """A new host with the name and the address of a lost one, as after a reboot. up: its cable is plugged in."""
        self.hosts[self.hosts.index(host)] = new = self._plug_in(host.name, host.address, up=up)
        new._processes += host._processes  # so that their logs stay
        for other in self.running:
            other.run("ip neighbour flush all")
        if self._neighbours_are_fixed:
            self.fix_neighbours()
        return new

    def cut(
        self, host: Host, *others: Host, how: Literal["drop", "reject", "large"] = "drop", one_way: bool = False
    ) -> None:
        """Cut the links between `host` and each of the `others`.

        Args:
            host: one end of each link.
            others: the other ends.
            how: packets vanish; or TCP is answered with a reset; or only packets over 600 bytes vanish.
            one_way: only what `host` sends is affected.
        """
        links = [(host, other) for other in others] + [(other, host) for other in others if not one_way]
        for sender, receiver in links:
            family = "ip6" if ":" in sender.address else "ip"
            receiver.filter("faults", "input", f"{family} saddr {sender.address} {_FAULTS[how]}")

    def lose_packets(self, share: float, seed: int) -> None:
        """Let each host lose this share of the packets that arrive. The seed says which, by their count."""
        self.fix_neighbours()
        draws = random.Random(seed)
        for host in self.running:
            lost = ", ".join(map(str, draws.sample(range(_DRAWN), round(share * _DRAWN))))
            host.filter("faults", "input", f"numgen inc mod {_DRAWN} {{ {lost} }} drop")

    def heal(self) -> None:
        """Undo every `cut` and `lose_packets`."""
        for host in self.running:
            host.run("nft 'add table inet faults; delete table inet faults'")

    def link(self, host: Host, *, up: bool) -> None:
        """Pull the cable of a host, or plug it in again."""
        self._switch.run(f"ip link set {host.name} {'up' if up else 'down'}")

    # --- Kinds of network

    def fix_neighbours(self) -> None:
        """Do without ARP, as in a cloud. Then no error tells a host that another is gone."""
        self._neighbours_are_fixed = True
        for host in self.running:
            others = [other for other in (*self.hosts, self.store) if other is not host]
            lines = (f"ip neighbour replace {each.address} lladdr {each.mac} dev eth0 nud permanent" for each in others)
            host.run(" && ".join(lines))

    def delay(self, round_trip: float, jitter: float = 0.0) -> None:
        """Make a round trip between any two hosts take so many seconds, give or take up to `jitter`. Call it once.

        Not every kernel has netem. So each cable leads through a pair of tap devices, with wirefilter between them.
        """
        require("vde_switch", "vde-switch")
        require("wirefilter", "vde-wirefilter")
        self.fix_neighbours()
        switch = self._switch
        switch.run("mount -t tmpfs sockets /run")  # the path of a socket has to be short
        crossing = f"{250 * round_trip:g}+{250 * jitter:g}"  # in ms: a round trip crosses two cables twice
        for name in self._bridges:
            near, far, bridge = f"near-{name}", f"far-{name}", f"bridge-{name}"
            code, said = switch.attempt(f"ip tuntap add {near} mode tap && ip tuntap add {far} mode tap")
            if code:
                pytest.skip(f"no tap device can be made here: {said.strip()}")
            switch.run(
                f"set -e; ip link add name {bridge} up type bridge\n"
                f"ip link set {near} up master {bridge}; ip link set {far} up master wires\n"
                f"vde_switch --daemon --hub --tap {near} --sock /run/{name} >/dev/null 2>&1"
            )
            self.until(Path(f"/proc/{switch.pid}/root/run/{name}/ctl").exists, "the hub listens")
            switch.start(f"sh -c 'sleep infinity | wirefilter -v /run/{name}:tap://{far} -d {crossing}'")
            self._bridges[name] = bridge
        self.until(lambda: "NO-CARRIER" not in switch.run("ip link show type tun"), "wirefilter has opened its taps")
        for host in self.running:
            switch.run(f"ip link set {host.name} master {self._bridges[host.name]}")

    def round_trip(self, host: Host, other: Host, count: int = 9) -> float:
        """The measured seconds of a round trip: the median time until a closed port refuses a connection."""
        return float(host.run(f"python -IS -c {shlex.quote(_KNOCK)} {other.address} {count}"))

    def limit(self, host: Host, megabits: float) -> None:
        """Limit both directions of a host's cable to so many Mbit/s. A packet queues for at most 0.2 s."""
        bucket = f"root tbf rate {megabits:g}mbit burst 32k latency 200ms"
        host.run(f"tc qdisc replace dev eth0 {bucket}")
        self._switch.run(f"tc qdisc replace dev {host.name} {bucket}")

    def nat(self, idle: int, how: Literal["drop", "reject"] = "drop") -> None:
        """Put a NAT before each host, which forgets a connection that is idle for so many seconds.

        It drops the later packets of such a connection, or answers them with a reset. New connections always work.
        """
        self._forgotten = _FAULTS[how]
        for host in self.running:
            host.filter("nat", "input", f"meta l4proto tcp ct state invalid {self._forgotten}")
            settings = "/proc/sys/net/netfilter/nf_conntrack_tcp"  # each network namespace has its own
            host.run(f"echo 0 > {settings}_loose && echo {idle} > {settings}_timeout_established")

    def flush_nat(self) -> None:
        """Let the NATs forget every connection, as in a restart of theirs."""
        self._flushes += 1
        mark = f"ct state new ct mark set {self._flushes}"
        for host in self.running:
            host.filter("nat", "output", mark)
            host.filter("nat", "input", f"{mark}; meta l4proto tcp ct mark != {self._flushes} {self._forgotten}")

    # --- Waiting

    def until[T](self, condition: Callable[[], T], what: str, seconds: float = PATIENCE) -> T:
        """The first true value of `condition`. If none comes in time, the test fails with the end of every log."""
        return until(condition, lambda: f"{what}\n{self.logs()}", seconds=seconds)

    def logs(self, lines: int = 25) -> str:
        """The last lines of every log in the folder."""
        ends = {log.name: log.read_text(errors="replace").splitlines()[-lines:] for log in self.folder.glob("*.log")}
        return "\n".join(f"--- {name}\n" + "\n".join(end) for name, end in sorted(ends.items()))

    def close(self) -> None:
        for host in reversed(self._made):
            host.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
