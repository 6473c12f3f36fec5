"""A rank's side of the savepoints: it counts boundaries, and copies when the launcher says so."""

import functools
import json
import os
import re
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import Any

import torch
from torch import Tensor

from coxless._internal.codec import encode
from coxless._internal.garbage import no_garbage_collection
from coxless._internal.pytorch.dtensors import local
from coxless.errors import CoxlessError
from coxless.protocol.variables import variable
from coxless.runtime.config import Settings
from coxless.savepoints import calls, messages, seeding, trainings, trees
from coxless.savepoints._internal.observers import observing
from coxless.savepoints.frozen import Frozen, without_gradient, write_base
from coxless.savepoints.messages import BOUNDARY, DUE, IN_LOOP, PRIVATE, READY, RELEASED, SEGMENT, STEP, TICK
from coxless.savepoints.rank.client import devices
from coxless.savepoints.rank.client.last_weights import LastWeights
from coxless.savepoints.rank.client.resumed import resumed
from coxless.savepoints.rank.client.sampler import SAMPLING, Sampler
from coxless.savepoints.rank.client.writer import WORTH_SHARING, Layout, Mapped, Replicated, checksums
from coxless.savepoints.slots import IndexEncoder, Reader
from coxless.savepoints.trainings import Earlier, Record, within
from coxless.savepoints.trees import SHARED

_SETTLED = 2
"""After so many steps the optimizers have their state, and it is known which gradients matter."""
_DRILL = 3
"""After so many steps of a job's first start, `--drill` wants a savepoint."""
_LONGEST_REASON = 2000


class NotProtectedError(Exception):
    """No launcher keeps savepoints for this process. The text says why, and what to do."""


def _connected(name: str) -> socket.socket:
    """A new connection to a launcher. Raises NotProtectedError."""
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(None)  # whatever default the script has set
    try:
        connection.connect(f"\0{name}")
        if not messages.is_own_user(connection):
            raise PermissionError("it belongs to another user")
    except OSError as error:
        connection.close()
        raise NotProtectedError(f"its launcher cannot be reached ({error})") from None
    return connection


class Client:
    """A rank's connection to its launcher.

    Its methods are for the training thread, and raise CoxlessError if it breaks.
    """

    def __init__(self, *, only_asks: bool = False) -> None:
        """Connect to the launcher. only_asks: it does not train.

        Raises:
            NotProtectedError: There is none that keeps savepoints.
        """
        found = re.fullmatch(r"([^/]+)/(\d+)", variable(messages.ADDRESS, os.environ) or "")
        if found is None:
            raise NotProtectedError("start it with 'coxless run', which takes torchrun's flags")
        self._socket, self._sent = _connected(found[1]), 0
        rank, size = (variable(key, os.environ) for key in ("RANK", "WORLD_SIZE"))
        with ExitStack() as unless_welcome:
            unless_welcome.callback(self._socket.close)
            hello = calls.Hello(found[2], rank, size, only_asks, seeding.is_seeded())
            welcome, descriptors = self.exchange(hello)
            if welcome.refusal:
                raise NotProtectedError(welcome.refusal)
            unless_welcome.pop_all()
        self._welcome = welcome
        rows = messages.rows_of(descriptors[0])
        os.close(descriptors[0])
        self.rank: int = welcome.rank
        self.size: int = welcome.size
        self.row: memoryview = rows[welcome.row]
        self._neighbours = range(self.rank - welcome.row, self.rank - welcome.row + len(rows))
        """The ranks of this machine. The launcher counts them from 0."""
        self.full_size: int = welcome.full_size
        """The number of ranks when the job has all its machines."""
        self.tick: int = self.row[TICK]
        self.step: int = self.row[STEP]
        self._latest: Sequence[Reader] = resumed(self.exchange, welcome.resume) if welcome.resume else ()
        self.resume: Sequence[Reader] = self._latest
        """The slots of all ranks, while this training has a savepoint to resume."""
        self.resumed_number: int | None = welcome.resume.number if welcome.resume else None
        self.written: int | None = None
        """The number of the savepoint that the last call of `save` has written."""
        self.reads_remotely = welcome.reads_remotely
        """Whether some ranks of this start read their savepoint from other machines."""
        self.is_explicit = Settings().explicit_state()
        self.restarted: bool = welcome.restarted
        self.began: float = welcome.began
        """The time.time() from which the set-up of this start has run."""
        self.resumes = bool(welcome.resume or welcome.released)
        self.training: str | None = None
        """The address of the present one."""
        self.replays = False
        """Whether that was over at the savepoint. It runs from its own last one then, and takes none."""
        self.is_over = False
        """For `Record.is_over`."""
        self.is_running = False
        """Whether the script has begun to train in this start, beyond what its savepoint has."""
        self.earlier, self._first_tick = Earlier(self.rank, self.size), 0
        self._weights_step = -1
        """That of the last weights in the checkpoint. A savepoint of a step up to this one would count as older."""
        self._drills_at = self.step + _DRILL if welcome.drills and not self.restarted else -1
        self.checkpoint: str = welcome.checkpoint
        """The job's checkpoint folder, or ""."""
        self.released: str | None = welcome.released
        """The checkpoint folder, if it has only what an earlier release has written."""
        self._every: int = welcome.every or messages.NEVER
        self._keep_every: int = welcome.keep_every or messages.NEVER
        self._saves_first_step: bool = welcome.may_shrink
        """Only a savepoint tells fewer ranks the global batch size and the schedule."""
        self._owners: dict[str, int] = {}
        self._plan = -1
        """The version of `_owners`."""
        self._slots: dict[int, Mapped] = {}
        self._encoder = IndexEncoder()
        self._frozen, self._may_have_base = Frozen(), self.restarted
        self._devices: list[torch.device] = []
        """Those of the state, apart from the CPU."""
        self._grant: calls.Grant | None = None
        self._began, self._is_final = 0.0, False
        self._prepared = False
        self._prepare_at = self.step + (1 if self.resume else _SETTLED)
        self._toucher: threading.Thread | None = None
        self._sampler: Sampler | None = None
        self.replicated: Callable[[], Iterable[Replicated]] = tuple
        """Gives the models whose replicas are compared at a savepoint."""
        self.local_names: set[str] = set()
        """The variables that the present training does not depend on, as `State.local` has declared."""
        self._thread, self._untold = (os.getpid(), threading.get_ident()), ""

    @functools.cached_property
    def of_release(self) -> Any:
        """The checkpoint of an older release to resume, as a `released.Released`; None once the script trains."""
        if self.released is None:
            return None
        return import_module("coxless.savepoints.released").open_released(self.released, self.rank)

    @functools.cached_property
    def record(self) -> Record:
        """The metadata of the savepoint that this start resumes. Raises OSError if its machine is lost."""
        found = Record.of(self.latest) if self.latest else Record()
        return found._replace(name=found.name or self._welcome.launch)

    @property
    def is_new_launch(self) -> bool:
        """Whether another run of the command has written that savepoint, so that the user may have changed things."""
        return bool(self.record.launch != self._welcome.launch)

    @property
    def latest(self) -> Reader | None:
        """The slot from which this rank resumes, which may be another rank's; None once the script trains."""
        return self._latest[self.rank % len(self._latest)] if self._latest else None

    @property
    def saved_trainings(self) -> list[str]:
        """The addresses of the trainings in the savepoint to resume, the interrupted one last."""
        return [*self.record.earlier, self.record.training] if self._latest and self.record.training else []

    def discard(self) -> None:
        """Give up the savepoint to resume, so that the script begins anew."""
        self.resume, self._latest, self.replays, self.resumed_number = (), (), False, None

    def roll_back(self, argument: str) -> None:
        """Leave the savepoint, since this argument of a Trainer names another checkpoint. Those of the job stay."""
        if not self.rank and (failure := self.call(calls.RollBack(argument)).failure):
            raise CoxlessError(f"{argument} asks for a rollback, but the job's checkpoints cannot be kept: {failure}")
        self.discard()
        self.step = max(self.step, self._weights_step)
        self.earlier.drop(self.training or "")
        self._first_tick = self.tick + 1

    def begin_training(self, address: str, saved: str | None, *, repeats: bool = False) -> None:
        """Keep the last savepoint of the training before, and choose `resume`.

        saved: one of `saved_trainings`. repeats: it was over at the savepoint, which has nothing of it.
        """
        with observing(SAMPLING):
            self._sampler = self._sampler or Sampler(self.row, *self.exchange(calls.Watch())[1])
            self._sampler.follow()
        record, self.local_names = self.record, set()
        if record.has_only_weights:
            self.discard()
        if record.resume_step is not None and self._weights_step < 0 and (self._latest or record.has_only_weights):
            self._weights_step = self.step
            self.step = self.row[STEP] = record.resume_step
        self._frozen = Frozen(record.changing if self._latest else ())
        if self.training is not None and self.training not in self.earlier.sizes:
            last = self.call(calls.GetLast()).saved
            self.earlier.keep(
                self.training, resumed(self.exchange, last) if last and last.tick >= self._first_tick else ()
            )
            self._prepared, self._prepare_at = False, self.step + _SETTLED
        self.training, self.replays, self.is_over = address, repeats or saved in record.earlier, False
        self.resume, self._first_tick = self._latest, self.tick + (not self._latest)
        if self.replays:
            self.resume = () if saved is None else within(self._latest, saved, record.earlier[saved])
            self.earlier.keep(address, self.resume)

    def forget_training(self, address: str) -> None:
        """Leave the training at this address out of later savepoints."""
        self.earlier.drop(address)
        if self.training == address:
            self.training, self._prepared, self._prepare_at = None, False, self.step + _SETTLED

    def running(self) -> None:
        """Tell the launcher that the script trains, and release the savepoint that it has resumed."""
        if self.replays:
            self.resume = ()
        elif not self.is_running:
            self.is_running, self.resume, self._latest, self.row[IN_LOOP] = True, (), (), 1
            self.of_release = None
            if self._sampler is not None:
                self._sampler.follow()
            self.call(calls.Running(self.record.resume_step if self.repeats_steps else None))

    @property
    def repeats_steps(self) -> bool:
        """Whether the training is behind the last weights of the checkpoint that it has resumed."""
        return self.step < self._weights_step

    def refuse(self, reason: str) -> None:
        """Say why the job cannot train with this number of ranks. The launcher ends this process."""
        self.call(calls.Refuse(reason))

    def differs(self, reason: str) -> None:
        """Say why a resume differs, or would. Without `--allow-inexact` the launcher ends this process.

        Any thread may call it. For another than the training's, the launcher hears of it before the next savepoint.
        """
        if self._thread == (os.getpid(), threading.get_ident()):
            self.call(calls.Differs(reason[:_LONGEST_REASON]))
        else:
            self._untold = self._untold or reason

    def reached(self, *, stepped: bool, wanted: bool, unfit: bool = False, final: bool = False) -> bool:
        """Count a boundary, and return whether `save` has to be called there.

        Args:
            stepped: There was a step since the last boundary.
            wanted: A savepoint is wanted here, even if none is due.
            unfit: None may be taken here.
            final: The training ends with the one that is wanted, so the rank waits until it has a slot.
        """
        if self.replays:
            return False
        row = self.row
        self.step = row[STEP] = self.step + stepped
        self.tick = row[TICK] = row[BOUNDARY] = self.tick + 1
        row[IN_LOOP] = 1
        wanted = wanted or (stepped and (self.step % self._every == 0 or (self.step == 1 and self._saves_first_step)))
        wanted = wanted or (stepped and (self.step == self._drills_at or self.step % self._keep_every == 0))
        unfit = unfit or (self.step <= self._weights_step and not final)
        if (wanted or self.tick >= row[DUE]) and not unfit:
            return self._ask(wanted=wanted, final=final) or self._has_to_prepare()
        if not self.is_running:
            self.running()
        return not self._prepared and self._has_to_prepare()

    def _has_to_prepare(self) -> bool:
        return not self._prepared and self.step >= self._prepare_at and not self.row[RELEASED]

    def loop_ended(self, *, outermost: bool) -> None:
        """Move on to the next segment of ticks, since a tracked loop is over."""
        if self.replays:
            return
        self.tick = self.row[TICK] = (self.tick // SEGMENT + 1) * SEGMENT
        self.row[IN_LOOP] = not outermost

    def _ask(self, *, wanted: bool, final: bool) -> bool:
        self.running()
        if reason := self._untold:
            self._untold = ""
            self.call(calls.Differs(reason[:_LONGEST_REASON]))
        if self._grant is not None:  # the script has caught an error of the last one
            self.call(calls.NotWritten(f"rank {self.rank} has raised an error in it"))
        if self.row[RELEASED]:  # the script's own handler of SIGTERM may be cutting its loops short
            self._grant = None
            return False
        self._began, self._is_final = time.perf_counter(), final
        answer = self.call(calls.Ask(self.tick, max(self.step, self._weights_step), self._plan, wanted, final))
        self._began += answer.waited
        self._learn(answer.owners)
        self._grant = None if answer.slot is None else answer
        self.step = self.row[STEP] = answer.step  # with uneven inputs the ranks count differently
        if self._grant is not None:
            with self._untimed():  # the rest of the step
                devices.synchronize(self._devices)
        return self._grant is not None

    @contextmanager
    def _untimed(self) -> Iterator[None]:
        """Exclude one-time work from the measured pause, from which the interval of savepoints follows."""
        began = time.perf_counter()
        yield
        self._began += time.perf_counter() - began

    @no_garbage_collection()  # its many temporary containers would trigger a full collection
    def save(self, tree: Mapping[str, Any], weights: Mapping[str, Tensor], place: object) -> list[Tensor]:
        """Write the savepoint, or prepare the slots for the first one.

        Args:
            tree: All state. See `SHARED`.
            weights: The tensors in it that make up the modules' `state_dict`.
            place: Where the script is. It has to be equal on all ranks.

        Returns:
            The tensors in which this rank is known to differ from others.

        Raises:
            TypeError: The tree has something that cannot be saved.
        """
        record = Record(self.record.name, self._welcome.launch, self.training, self.earlier.sizes, self.is_over)
        record = record._replace(
            is_final=self._is_final, is_explicit=self.is_explicit, changing=sorted(self._frozen.changing)
        )
        flat, self.written = trees.Flattened({**tree, trainings.KEY: record._asdict()}), None
        self._devices = [*dict.fromkeys(each.device for each in flat.tensors.values() if not each.is_cpu)]
        with self._untimed():  # other streams may still write the state
            devices.synchronize(self._devices)
        names = {key: name for key, each in weights.items() if (name := flat.name_of(each)) is not None}
        weights = {name: weights[key] for key, name in names.items()}
        digests = checksums({name: flat.tensors[name] for name in self._frozen.candidates(weights)})
        frozen = self._frozen.unchanged(weights, digests)
        digests |= self._survey(flat, weights, digests)
        flat.tensors |= self.earlier.tensors
        layout = Layout(flat, names, self.rank, self._owners, list(self.replicated()), frozen, self._encoder)
        if self._grant is not None:
            self._write(self._grant, layout, digests, place)
            self._grant = None
        if self._has_to_prepare():
            self._prepared = True
            ready = [self._slot(number, layout.size) for number in (0, 1)]
            self._toucher = threading.Thread(
                target=self._touch, args=(ready, layout.size), name="coxless-slots", daemon=True
            )
            self._toucher.start()
        return [each for name, each in flat.tensors.items() if self._owners.get(name) == PRIVATE]

    def save_last_weights(self, weights: Mapping[str, Tensor], *, stepped: bool) -> None:
        """The script has ended: write a savepoint with these weights, unless its loop has ended with one.

        stepped: there was a step since the last boundary.
        """
        saved = self.call(calls.GetLast()).saved
        last = resumed(self.exchange, saved) if saved else ()
        if len(last) != self.size and (last or self.released):  # this rank has no slot in what a resume needs
            return
        record = Record.of(last[self.rank]) if last else Record(self.record.name, is_explicit=self.is_explicit)
        if saved and record.is_over and saved.tick == self.row[BOUNDARY] and not stepped:
            return
        if record.resume_step is None:
            record = record._replace(resume_step=saved.step if saved else 0)
        contents = LastWeights(weights, last, self.rank, record._replace(is_final=True))
        self.loop_ended(outermost=True)
        self.step, self.tick = self.step + stepped, self.tick + 1
        self.row[STEP], self.row[TICK], self.row[BOUNDARY] = self.step, self.tick, self.tick
        if not saved or saved.tick < self._first_tick:  # the copy is no savepoint of the present training either
            self._first_tick = self.tick + 1
        self._devices = [*dict.fromkeys(each.device for each in weights.values() if not each.is_cpu)]
        if self._ask(wanted=True, final=True) and self._grant is not None:
            digests = self._survey(contents.tree, {}, {})
            layout = Layout(contents.tree, contents.names, self.rank, self._owners, kept=contents.kept)
            if saved:  # a resume of the copy repeats the step after the original, and compares it
                first_run = self.call(calls.GetExpected(saved.number, self.rank)).entries
                self.call(calls.Fingerprint(self._grant.number, first_run, complete=False))
            self._write(self._grant, layout, digests, ["end", saved and saved.number], at_exit=True)
            self._grant = None

    def _write(
        self, grant: calls.Grant, layout: Layout, digests: Mapping[str, str], place: object, *, at_exit: bool = False
    ) -> None:
        assert grant.slot is not None
        with self._untimed():
            slot = self._keep_base(layout) or self._slot(grant.slot, layout.size)
            if isinstance(slot, str):
                self.call(calls.NotWritten(slot))
                return
            slot.prepare(layout.size, next(iter(self._devices), None))
        owned = layout.write(slot, grant.number, digests)
        shared = {name: (owner - self._neighbours.start, digest) for name, (owner, digest) in owned.items()}
        replicas, size = [], layout.size + (layout.base.size if layout.base else 0)
        with observing("compare the replicas of the model"):
            replicas = list(layout.replicas())
        pause = time.perf_counter() - self._began
        self.call(
            calls.Written(shared, json.dumps(place), pause, size, self._plan, replicas=tuple(replicas), at_exit=at_exit)
        )
        self.written = grant.number

    def _keep_base(self, layout: Layout) -> str:
        """See to it that the launcher has the savepoint's base, and drops an earlier one. Returns why it has not."""
        if layout.base is None and not self._may_have_base:
            return ""
        self._may_have_base = layout.base is not None
        answer, descriptors = self.exchange(calls.ReserveBase(layout.base))
        if layout.base is not None and descriptors:
            try:
                write_base(descriptors[0], layout.in_base)
            except OSError as error:
                return f"the frozen weights cannot be copied: {error}"
            finally:
                os.close(descriptors[0])
            self.call(calls.SealBase(layout.base))
        return answer.reason

    def committed(self, *, waits: bool = False) -> int:
        """The tick from which a fault would resume, or -1: a savepoint that `save` has written can still fail.

        waits: for the decision of an open round, up to some seconds.
        """
        saved = self.call(calls.GetCommitted(waits)).saved
        return saved.tick if saved else -1

    def _survey(self, flat: trees.Flattened, weights: Mapping[str, Tensor], known: Mapping[str, str]) -> dict[str, str]:
        """Have the launcher find owners for the tensors that it does not know yet. Returns their checksums."""
        if len(self._neighbours) == 1:
            return {}
        if self._plan < 0:
            self._learn(self.call(calls.GetOwners()).owners)
        prefix, new = f"[{SHARED!r}]", {}
        for name, tensor in flat.tensors.items():
            is_new = name not in self._owners and name.startswith(prefix)
            if is_new and local(tensor).nbytes >= WORTH_SHARING and trees.may_be_replicated(tensor):
                new[name] = tensor
        digests = {**known, **checksums({name: each for name, each in new.items() if name not in known})}
        if new or not self._prepared:
            frozen = without_gradient(weights)
            sizes = {name: (digests[name], local(each).nbytes, name in frozen) for name, each in new.items()}
            answer = self.call(calls.Survey(self.tick, sizes))
            self._began += answer.waited
            self._learn(answer.owners)
        return digests

    def _learn(self, owners: calls.Owners | None) -> None:
        if owners is not None:
            self._plan, ranks = owners.version, self._neighbours
            self._owners = {name: each if each == PRIVATE else ranks[each] for name, each in owners.ranks.items()}

    def _slot(self, number: int, size: int) -> Mapped | str:
        """The slot, with room for so many bytes; or why there is none."""
        if (slot := self._slots.get(number)) is not None and slot.suits(size):
            return slot
        if self._toucher is not None:
            self._toucher.join()  # it would touch pages that are cut off
        if slot is not None:
            self._slots.pop(number).unpin()
        slot = None
        answer, descriptors = self.exchange(calls.Reserve(number, size))
        if not descriptors:
            return answer.reason
        self._slots[number] = slot = Mapped(descriptors[0], pin=answer.in_memory)
        return slot

    def _touch(self, ready: list[Mapped | str], size: int) -> None:
        try:
            for slot in ready:
                if isinstance(slot, Mapped):
                    slot.prepare(size, next(iter(self._devices), None))
        finally:
            self.row[READY] = 1

    def call[R](self, call: calls.Call[R]) -> R:
        """Ask the launcher."""
        return self.exchange(call)[0]

    def exchange[R](self, call: calls.Call[R]) -> tuple[R, list[int]]:
        """Ask the launcher, and return the answer with its descriptors."""
        self._sent += 1
        try:
            messages.send(self._socket, encode(call) | {"call": self._sent})
            while (reply := messages.receive(self._socket))[0]["call"] != self._sent:
                pass  # a signal handler has raised an error in an earlier call
            return calls.decode(reply[0]), reply[1]
        except ConnectionError as error:
            raise CoxlessError(f"the launcher that keeps the savepoints is gone ({error}): start again") from None

    def close(self) -> None:
        """Let go of the slots, which the launcher may cut or hand to another process."""
        if self._sampler is not None:
            self._sampler.close()
        if self._toucher is not None:
            self._toucher.join()
        for slot in self._slots.values():
            slot.unpin()
        self._slots, self.resume, self._latest = {}, (), ()
        self._socket.close()
