"""The flags of torchrun, and what becomes of each in `coxless run`. Nearly each has a variable PET_NAME.

Differences:
    `coxless run` and `coxless doctor` read torchrun's flags and `PET_` variables, and refuse contradictory ones. A line
    with `--ranks` ignores the variables of torchrun and of schedulers, unless another flag names machines.

    - `--max-restarts` counts for each rank.
    - `--nnodes MIN:MAX`: the world size is that of MAX. `--min-ranks` defaults to the ranks of MIN machines, and
      `--join-timeout` to 30 s.
    - `--node-rank`: from MAX on, the launcher is a spare. `coxless doctor` has no spares.
    - `--master-addr`, `--rdzv-endpoint`: the store listens there, or at `--host`. It listens **on all addresses** if
      the name resolves to loopback on that machine.
    - `--numa-binding` needs no `numactl`, and also holds after a warm restart. With `OMP_PROC_BIND`, add
      `--no-standby`. `coxless doctor` binds nothing.
"""

PLACING = {
    "nproc-per-node": ("N", "Ranks on this machine, as --ranks; or gpu, cpu or auto for one rank per device."),
    "nnodes": ("N|MIN:MAX", "Number of machines. With MIN:MAX, training goes on while MIN machines' ranks take part."),
    "node-rank": ("N", "The number of this machine, from 0.  [default: from the scheduler, or a free one]"),
    "standalone": ("", "All ranks run on this machine, whatever the scheduler says."),
    "master-addr": ("HOST", "The machine whose launcher runs the store. Not used with --store."),
    "master-port": ("PORT", "The port of that store.  [default: 29500]"),
    "rdzv-endpoint": ("HOST[:PORT]", "The address of the store. It overrides --master-addr and --master-port."),
    "rdzv-backend": ("NAME", "static or c10d. With c10d, a --node-rank that is taken is replaced by a free one."),
}
"""Name -> (its value in the help, "" for a switch; the help). With one of these, a line is one of torchrun's."""

TRANSLATED = {
    "rdzv-id": ("NAME", "The name of the run, as --run-id."),
    "rdzv-conf": (
        "KEY=VALUE,…",
        "join_timeout: seconds to wait for the store (600). last_call_timeout: as --join-timeout.",
    ),
    "max-restarts": ("N", "How often a rank may be restarted, as --restarts."),
    "shutdown-timeout": ("SECONDS", "Seconds between SIGTERM and SIGKILL, as --grace."),
    "numa-binding": ("MODE", "Bind each rank to CPUs near its GPU: node, socket, exclusive or core-complex."),
}

IGNORED = {
    "monitor-interval": "the end of a rank is noticed at once",
    "start-method": "each rank is a new process",
    "run-path": "each rank is a new process",
    "role": "all ranks have the same role",
    "tee": "the output of all ranks is printed, with the rank before each line",
    "local-ranks-filter": "the output of all ranks is printed, with the rank before each line",
    "log-line-prefix-template": "each line of output begins with the rank",
    "exit-barrier-timeout": "coxless does not use the exit barrier of torchrun",
    "event-log-handler": "--events FILE records the events",
    "local-addr": "GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME choose the interface",
    "signals-to-handle": "SIGTERM, SIGINT and SIGHUP stop the run, and SIGUSR1 and SIGUSR2 go to the ranks",
}
"""Name -> why. The job does the same without these."""

_NO_FILES = "it writes no log files: redirect its output, in which each line begins with the rank"
REFUSED = {
    "log-dir": _NO_FILES,
    "redirects": _NO_FILES,
    "logs-specs": _NO_FILES,
    "duplicate-stdout-filters": _NO_FILES,
    "duplicate-stderr-filters": _NO_FILES,
    "virtual-local-rank": "each rank sees all devices: choose one by LOCAL_RANK in the script",
    "print-completion": "that script would complete the flags of torchrun: leave the flag out",
}
"""Name -> why, and the way out. Without these the job would lack files, or run on other devices."""

SWITCHES = ("standalone", "run-path", "virtual-local-rank", "module", "no-python")
SHORT = {"redirects": "-r", "tee": "-t"}
WITHOUT_VARIABLE = ("logs-specs", "numa-binding", "print-completion")
