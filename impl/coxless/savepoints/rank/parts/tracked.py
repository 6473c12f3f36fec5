"""The parts for the objects that the script has named."""

from collections.abc import Callable

from coxless._internal.pytorch.private import mark_stepped
from coxless._internal.trees.generators import is_accelerator_gone, unsaved_devices
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume
from coxless.savepoints.rank.resizing.streams import Streams
from coxless.savepoints.rank.state.ddp import Wrappers
from coxless.savepoints.rank.state.objects import Objects
from coxless.savepoints.rank.state.settings import Settings
from coxless.savepoints.rank.state.subclasses import put_together, taken_apart
from coxless.savepoints.rank.state.tensors import Tensors
from coxless.savepoints.rank.state.things import Things

_OTHER_HOOKS = (
    "the model has {} hooks, and had {}: what an earlier iteration has registered or removed is not restored. Register "
    "a hook once where the model is built, and let it decide by the number of the epoch or the step."
)
_NO_GPU = (
    "This rank used a GPU before and finds none now, so it trains on the CPU. If that is not intended, stop the job, "
    "and check nvidia-smi and CUDA_VISIBLE_DEVICES."
)
_NO_GENERATOR = (
    "The checkpoint has no state for the random generator of %s, so dropout and other draws there begin at their "
    "seed. It was written by a model on fewer devices, or by coxless 0.5.0 or earlier."
)


class ModelPart(Part):
    """The modules and optimizers, with their settings."""

    def __init__(self, things: Things, tensors: Tensors, settings: Settings, warn: Callable[..., None]) -> None:
        self._things, self._tensors, self._settings = things, tensors, settings
        things.adapters.warn = warn

    def save(self, draft: Draft) -> None:
        """Add the tensors without copying them."""
        draft.own.update(tracked=self._things.names(), modules=list(self._things.modules))
        draft.own.update(settings=draft.moment.settings, hooks=self._settings.hooks())
        draft.shared.update(self._tensors.state_dict())

    def attach(self, resume: Resume | None) -> None:
        """Keep the schedulers of resumed optimizers from warning that they step first."""
        for optimizer in self._things.optimizers.values() if resume else ():
            mark_stepped(optimizer)

    def end_set_up(self, resume: Resume | None) -> None:
        """Note the optimizers' options that the script has assigned since `track`."""
        self._settings.note_options()

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Name the wrappers of libraries that the script has not tracked."""
        if not loop.depth:
            self._things.adapters.warn_of_untracked(loop.variables.modules())

    def preload(self, resume: Resume) -> None:
        """Leave out the parameters and groups that the script has yet to make."""
        self._load(resume, strict=False)

    def restore(self, resume: Resume) -> None:
        """Restore the weights, the settings and the optimizers' state."""
        self._load(resume, strict=True)

    def _load(self, resume: Resume, *, strict: bool) -> None:
        resume.saved.begin_load()
        for adapter in self._things.adapters.values():
            adapter.before_load()
        self._tensors.load_parameters(resume.saved, resume.shared, strict=strict)
        (self._settings.load_state_dict if strict else self._settings.load_numbers)(resume.own["settings"])
        self._tensors.load_optimizers(resume.saved, resume.shared)
        for adapter in self._things.adapters.values():
            adapter.after_load()

    def verify(self, resume: Resume) -> None:
        """Count the hooks, which no savepoint holds. Read the tensors back, unless a repeated step will show them."""
        if not resume.context.repeats_a_step or self._things.adapters.tensors():  # an update may step them one by one
            resume.context.verified += ["the restored weights", *["optimizer state"] * bool(self._things.optimizers)]
            if name := self._tensors.first_difference(resume.shared):
                copies = ", or an adapter's tensors() returns a copy" * bool(self._things.adapters.tensors())
                resume.context.lost = (
                    f"{name} is not as saved, so a load_state_dict or a dataset has changed it{copies}."
                )
        if (now := self._settings.hooks()) != (then := resume.own["hooks"]):
            resume.context.lose(_OTHER_HOOKS.format(now, then))


class ObjectsPart(Part):
    """The named values, the metrics, and the objects with a `state_dict`."""

    def __init__(self, things: Things, objects: Objects) -> None:
        self._things, self._objects = things, objects

    def save(self, draft: Draft) -> None:
        """Add the states."""
        draft.own.update(objects=draft.moment.objects)
        draft.own["optimizer entries"] = self._optimizer_entries()
        draft.shared["objects"] = draft.moment.large

    def load(self, resume: Resume) -> None:
        """Restore the values and the small objects."""
        self._objects.load(resume.own["objects"], in_set_up=True)

    def end_set_up(self, resume: Resume | None) -> None:
        """Note which objects the named values hold."""
        self._objects.aliases.end_set_up()

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Note which objects the named values hold."""
        self._objects.aliases.begin_loop(loop.depth, loop.name, loop.variables)

    def preload(self, resume: Resume) -> None:
        """Restore the large objects too."""
        self._objects.load_large(resume.saved.copied(resume.shared["objects"]))
        self.load(resume)

    def restore(self, resume: Resume) -> None:
        """Restore all objects and values."""
        self._objects.load_large(resume.saved.copied(resume.shared["objects"]))
        self._objects.load(resume.own["objects"])

    def _optimizer_entries(self) -> dict[str, int]:
        """For each optimizer, the number of parameters that have a state."""
        return {name: len(getattr(each, "state", ())) for name, each in self._things.all_optimizers().items()}

    def settle(self, resume: Resume) -> None:
        """Empty the optimizers that were empty. Their saved `state_dict` may be that of a dummy step."""
        for name, optimizer in self._things.all_optimizers().items():
            is_repartitioned = bool(resume.shared["optimizers"].get(name))  # by ZeRO, for other ranks
            if resume.own.get("optimizer entries", {}).get(name) == 0 and not is_repartitioned:
                getattr(optimizer, "state", {}).clear()

    def verify(self, resume: Resume) -> None:
        """Name what a `load_state_dict` has left out."""
        for name, now in self._optimizer_entries().items():
            then = resume.own.get("optimizer entries", {}).get(name, 0)
            if now < then and name not in self._things.optimizers and not resume.resized:
                resume.context.lost = f"`{name}` has a state for {now} parameters, and had one for {then}. Track it."
        if not resume.resized and (name := self._objects.unrestored(resume.own["objects"], resume.shared["objects"])):
            resume.context.lost = f"the state_dict of `{name}` is not the one that its load_state_dict has got."


class GradientsPart(Part):
    """The gradients, and the buckets in which DDP sums them."""

    def __init__(self, tensors: Tensors, wrappers: Wrappers) -> None:
        self._tensors, self._wrappers = tensors, wrappers

    def save(self, draft: Draft) -> None:
        """Add the gradients that exist."""
        parameters = self._tensors.with_gradients().items()
        draft.shared["gradients"] = taken_apart({name: each.grad for name, each in parameters if each.grad is not None})
        draft.own["ddp"] = self._wrappers.buckets.state_dict()
        draft.own["local updates"] = sorted(self._wrappers.replicas.local)

    def attach(self, resume: Resume | None) -> None:
        """Give DDP its saved buckets before its first backward pass."""
        self._wrappers.follow(resume.own["ddp"] if resume else None)
        self._wrappers.replicas.local.update(resume.own.get("local updates", ()) if resume else ())

    def restore(self, resume: Resume) -> None:
        """Restore the gradients, and drop those that the savepoint lacks."""
        for name, parameter in self._tensors.with_gradients().items():
            saved = resume.saved.copied(resume.shared["gradients"].get(name))
            parameter.grad = put_together({name: saved}, parameter)[name]
        self._wrappers.buckets.restored()


class GeneratorsPart(Part):
    """The global random generators, and the tracked ones."""

    def __init__(self, client: Client, objects: Objects, streams: Streams, warn: Callable[..., None]) -> None:
        self._client, self._objects, self._streams, self._warn = client, objects, streams, warn

    def save(self, draft: Draft) -> None:
        """Add their states and seeds."""
        draft.own.update(generators=draft.moment.generators, streams=self._streams.state_dict())

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Give a new rank streams of its own."""
        own, old = (resume.own, resume.old) if resume else (None, None)
        self._streams.begin(loop.variables.reached(), own, old, self._client.rank, self._client.size)

    def settle(self, resume: Resume) -> None:
        """Restore them only now, since the other parts may have drawn."""
        self._objects.load_generators(resume.own["generators"])
        if is_accelerator_gone(resume.own["generators"]["process"], *self._objects.devices):
            self._warn(_NO_GPU)
        if devices := unsaved_devices(resume.own["generators"]["process"], *self._objects.devices):
            self._warn(_NO_GENERATOR, ", ".join(map(str, devices)))
