"""The deadlines and interruptions of the crew's blocking tasks.

A transfer may take any time while it moves. A wait for other launchers has no deadline of its own: each of them keeps
the deadlines of its tasks, writes and ranks, or stops its heartbeats and is left behind.

Deadlines:
    A copy, a write or a read may take any time while its bytes move. The other waits end, and the log names them.

    - The set-up, up to the first tracked loop: `--setup-timeout`. By default none in the first start, and later five
      times the first set-up, at least 60 s. A new machine gets `--join-timeout` more. Late ranks print their stacks,
      and all restart, by default with twice the limit. The second time the job ends.
    - The resume, up to its first step: the same, and as long as the job has run, since a loader may read its data
      again.
    - A copy between machines that stands still: `--advance-timeout`, at least 60 s. It is then tried again.
    - Opening or reading the checkpoint folder: the same. A job that needs the checkpoint then ends, on several machines
      after ten tries.
    - A joining machine's probe of that folder: 30 s without an answer. The machine is refused.
    - A write that stands still: 60 s, in a stop 12 s, and for a flush 1 s more for each 10 MB. The write fails, and the
      last state goes to the rescue folder.
    - The further tries of a job's last checkpoint: `--advance-timeout`, in a stop until shortly before the end of
      `--grace`. The state stays in the rescue folder, and the exit code is not 0.
    - A killed rank or its workers: 60 s, in a stop 10 s. The machine is left out, or if it is the only one, the job
      saves its state and ends.
    - Ranks that read a savepoint from another machine: 30 s without a read. The others go on into their first
      collective.
"""

from coxless.savepoints import machine
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle.effects import CrewTask, Effects
from coxless.savepoints.launcher.lifecycle.notices import Expect
from coxless.savepoints.launcher.lifecycle.state import Launcher, Phase

NAMED_AFTER = 60.0
"""Seconds without progress after which the log names a wait."""
FOR_A_JOINER = 30.0
"""Seconds without an answer of the checkpoint folder, for which a new machine may hold up a running job."""
_TRANSFERS = (do.Pull, do.Load, do.OpenFolder, do.CheckFolder)


def begin(state: Launcher, task: CrewTask, out: Effects) -> Launcher:
    """Give the crew's thread a task."""
    out.append(task)
    return state.with_ring(task=task, moved_at=state.now)


def name_of(task: CrewTask) -> str:
    """What a task waits for."""
    match task:
        case do.Pull(saved, _, peer):
            return f"the savepoint of step {saved.step} from {peer}"
        case do.Load(_, saved):
            return f"the checkpoint of step {saved.step}"
        case do.OpenFolder() | do.CheckFolder():
            return "the checkpoint folder"
        case do.SendReport():
            return "the other machines to end their ranks and writes"
        case do.Send(peer=peer) if peer:
            return f"an answer of {peer}"
    return "the other machines, or the store"


def timeout_of(state: Launcher) -> str:
    """Why the running task has exceeded its deadline; "" if it has not."""
    task, limit = state.ring.task, max(state.config.limits.timeout, NAMED_AFTER)
    is_joining = isinstance(task, do.CheckFolder) and task.joins
    if is_joining and state.now - state.ring.moved_at > FOR_A_JOINER:
        return f"it has not answered for {FOR_A_JOINER:g} s"
    if isinstance(task, (*_TRANSFERS, do.Send)) and state.now - state.ring.moved_at > limit:
        return f"the wait for {name_of(task)} has seen no progress in {limit:g} s (--advance-timeout, at least 60 s)"
    return ""


def is_interrupted(state: Launcher) -> bool:
    """Whether the driver has to give the running task up."""
    ring, current = state.ring, state.rounds.ledger.round
    if timeout_of(state):
        return True
    if ring.phase is Phase.TRAINING:
        expects = isinstance(ring.task, do.Send) and isinstance(ring.task.notice, Expect)
        mirrors = expects or isinstance(ring.task, do.Pull)
        return mirrors and (state.training.halt is not None or current is None or current.phase is machine.Phase.FAILED)
    is_taken_to_stay = not (state.recovery.report and state.recovery.report.leaving)  # by the plan
    return isinstance(ring.task, _TRANSFERS) and state.leaving and is_taken_to_stay


def settle(state: Launcher, out: Effects) -> Launcher:
    """Name a task that stands still."""
    task, since = state.ring.task, state.ring.moved_at
    if task is None or state.now - since < NAMED_AFTER:
        return state
    return state.once(("task", since), out, do.Warn(f"this machine has waited {NAMED_AFTER:g} s for {name_of(task)}"))
