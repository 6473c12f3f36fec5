"""A real SLURM on the test hosts: the controller on `store`, and a node on each other one."""

import os

from tests.impl.launcher.cluster.hosts import Cluster, require

_SETTINGS = {
    "ClusterName": "tests",
    "SlurmctldHost": "store",
    "SlurmUser": "root",
    "StateSaveLocation": "/run/controller",
    "SlurmdSpoolDir": "/run/node",
    # No cgroups, so nothing outside the namespaces is touched.
    "ProctrackType": "proctrack/linuxproc",
    "TaskPlugin": "task/none",
    "SlurmdParameters": "config_overrides",
    "MailProg": "/bin/true",
    "MessageTimeout": "30",
    "AuthInfo": "cred_expire=5",  # a requeued job has to wait for so long
    "SchedulerParameters": "batch_sched_delay=0,sched_interval=1",
}


def start_slurm(cluster: Cluster) -> None:
    """Returns when all nodes are idle. SLURM's commands then work on every host."""
    for program, package in (("slurmctld", "slurm-wlm"), ("slurmd", "slurm-wlm"), ("munged", "munge")):
        require(program, package)
    names = ",".join(host.name for host in cluster.hosts)
    lines = [f"{name}={value}" for name, value in _SETTINGS.items()]
    lines += [f"NodeName={names} CPUs=1", f"PartitionName=main Nodes={names} Default=YES"]
    (cluster.folder / "slurm.conf").write_text("\n".join(lines) + "\n")
    (cluster.folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # that of v2 needs systemd
    (cluster.folder / "secret").write_bytes(os.urandom(64))
    for host in (cluster.store, *cluster.hosts):
        host.variables["SLURM_CONF"] = str(cluster.folder / "slurm.conf")
        host.run(
            "set -e; mount -t tmpfs -o mode=755 tmpfs /run; mount -t tmpfs tmpfs /sys/fs/cgroup\n"
            "mkdir /run/{munge,controller,node}; install -m 600 secret /run/munge/key\n"
            "munged --key-file /run/munge/key --{seed-file=/run/munge/seed,log-file=/run/munge/log} >/dev/null 2>&1"
        )
        host.start("slurmctld -D" if host is cluster.store else "slurmd -D")
    idle = ["idle"] * len(cluster.hosts)
    cluster.until(lambda: cluster.store.attempt("sinfo --noheader --Node --format %t")[1].split() == idle, "idle nodes")
