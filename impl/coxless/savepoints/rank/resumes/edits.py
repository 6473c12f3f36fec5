"""Applies what the user has edited since a checkpoint to the state that is going to be restored, and logs the table.

`_internal.state.changes` decides. This part records what the set-up builds, and gives it the three values of each kind.

docs/checkpoints.md has the common edits. These are the finer rules:

- A scheduled learning rate is scaled as its base rate is. `CyclicLR`, `OneCycleLR` and the user's own schedulers follow
  an edit at their next step, and a new `gamma` holds for the decays to come.
- An optimizer may get more parameters or groups, unless it is a `ZeroRedundancyOptimizer`.
- Of a tracked object, edited numbers apply. Strings, and numbers within the dictionaries of its `state_dict`, are
  reported and stay as saved. Its tensors stay without a report.
- Edited items of a list that the loop changes apply if it has up to 64 items, and the loop has changed none of them.
  An edit of a longer list, or of a dictionary of more than 256 entries, is reported.
- A variable, an attribute of a layer or a non-persistent buffer applies, unless the loop assigns it. A persistent
  buffer stays as saved. One of up to 64 numbers is reported, and takes `--reset`.
- `torch.compile` and `checkpoint_wrapper` around a block can be added and removed.
- If a saved variable was renamed, the log reports the lost value, and how to keep or drop it.
- A reported edit that does not apply ends the job, unless it is one of a string, which may name the run.
- A restart within one launch applies no edit. A `?` in the table marks a value that the checkpoint has not recorded.
"""

import math
import shlex
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import islice
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from coxless._internal.pytorch.dtensors import local
from coxless._internal.state import hyperparameters
from coxless._internal.state.changes import UNKNOWN, Change, Text, applied, compare, listed, noteworthy, table
from coxless._internal.state.hyperparameters import Path, assigned, leaves, name_of
from coxless._internal.state.schedules import by_optimizer, unwrapped
from coxless._internal.trees.pieces import content_key
from coxless.errors import StateMismatchError
from coxless.protocol.text import printable
from coxless.runtime import config
from coxless.savepoints._internal.clocks import clock_of
from coxless.savepoints._internal.plain import OPAQUE, plain
from coxless.savepoints.rank.extensions.layer import Layer
from coxless.savepoints.rank.inexact import Inexact
from coxless.savepoints.rank.loops.engine import Moment, Tree
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume
from coxless.savepoints.rank.resizing.old_ranks import moments
from coxless.savepoints.rank.resumes import lambdas
from coxless.savepoints.rank.resumes.groups import members, regrouped
from coxless.savepoints.rank.state.things import Things, is_a

_LEAVES = 256
"""So many values of one object's `state_dict` are compared."""
_OF_THE_PROCESS = ("_", "num_workers", "prefetch_factor", "timeout", "local_rank", "iteration")
_HEADING = "The set-up builds other values than before the savepoint:"
_NOT_APPLIED = (
    "Where a value is not applied, the saved one stays, %s. To change it, launch once with --reset and its name, "
    "assign it within the training loop, or begin with an empty checkpoint folder."
)
_IGNORED = Inexact(
    "The edited script gives another value to %s, and the training would go on with the saved one. Undo the edit, or "
    "take the new value with --reset %s."
)
_NOTHING_RESET = (
    "--reset %s changes nothing: no tracked value of that name differs from the script's. Write a named value as "
    "state.NAME."
)
_OTHER_PARTITION = (
    "the ZeroRedundancyOptimizer %r has other parameters than in the checkpoint, so its moments lie on other ranks. "
    "Give it the same ones, or begin with an empty checkpoint folder"
)
_OTHER_TRAINING = (
    "the script gives other values to %s than in the training that it has finished at this place. A search has to "
    "repeat its trials in each start: seed its sampler, and keep its study in memory. For other trainings, give an "
    "empty checkpoint folder"
)
_OTHER_NUMBERS = (
    "A finished training is restored, for which the set-up had computed other values of %s. Its result is that of the "
    "old values. If these matter, seed what draws them, and begin with an empty checkpoint folder."
)


class Edits(Part):
    """Compares what this start has built with the saved set-up. Within one launch, a fault must change nothing."""

    def __init__(self, layer: Layer, built: Moment) -> None:
        """built: the small state before anything is restored."""
        training, self._bound_numbers = layer.training, layer.bound_numbers
        self._client, self._things = client, things = training.client, training.things
        self._tensors, self._settings, self._warn = training.tensors, training.settings, training.warn
        small = {name: each for name, each in built.objects["own"]["others"].items() if each is not None}
        self._wrapped = [name for name in small if isinstance(unwrapped(things.others.get(name)), LRScheduler)]
        """Schedulers in a wrapper, such as Accelerate's. A savepoint has them among the other objects."""
        self._schedulers = things.schedulers | {name: things.others[name] for name in self._wrapped}
        self._built: Tree = built.settings | {
            "schedulers": built.settings["schedulers"] | {name: small[name] for name in self._wrapped},
            "values": {name: each for name, each in built.objects["own"]["values"].items() if _is_number(each)},
            "objects": self._leaves_of_objects(small | built.large),
            "layers": _numbers_of_layers(things, client.began),
            "is fresh": not self._has_moments(),  # else the script has loaded a checkpoint of its own
        }
        for kind in ("values", "objects"):  # the reading of a clock is no edit
            self._built[kind] = {
                key: each for key, each in self._built[kind].items() if not clock_of(each, client.began)
            }
        self._keywords = list(built.objects["own"]["values"])
        self._then: Tree = {}
        """The same record from the savepoint. That of an older version lacks some keys."""
        self._is_fresh = self._is_edit = self._applies = self._had_moments = False
        self._after_track: dict[Path, Any] = {}
        self._carried: list[Change] = []
        self._constants: dict[str, str] | None = None
        self._read_constants: Callable[[], dict[str, str]] | None = None

    def _has_moments(self) -> bool:
        """DeepSpeed's set-up leaves an empty entry for each partition."""
        states = (getattr(each, "state", None) or {} for each in self._things.all_optimizers().values())
        return any(not isinstance(entry, dict) or entry for each in states for entry in each.values())

    def save(self, draft: Draft) -> None:
        """Add what the set-up has built."""
        draft.own["constants"] = self._constants
        draft.own.setdefault("set-up", {})["built"] = self._built

    def load(self, resume: Resume) -> None:
        """Merge the named values, and the numbers of the objects with a `state_dict`."""
        if "set-up" not in resume.own:
            return
        then, now, client = resume.own["set-up"]["built"], self._built, self._client
        self._then, self._is_edit = then, client.is_new_launch and not client.replays
        self._is_fresh = then["is fresh"] and now["is fresh"] and not hyperparameters.has_advanced(then, now)
        resume.context.is_fresh = self._is_fresh
        self._applies = applies = self._is_edit and self._is_fresh and not resume.resized
        if not client.is_new_launch:
            return
        saved = resume.own["objects"]["own"]
        numbers = {name: each if _is_number(each) else UNKNOWN for name, each in saved["values"].items()}
        values = compare(then["values"], numbers, now["values"], "`state.{}`".format, applies=applies)
        trained = self._leaves_of_objects(saved["others"] | resume.shared["objects"])
        objects = {
            path: each._replace(applies=each.applies and self._is_setting(path, each))
            for path, each in compare(
                then.get("objects", {}), trained, now["objects"], name_of, applies=applies
            ).items()
        } | self._reset(trained, now["objects"], name_of)
        new = applied(objects) | {("values", name): each for name, each in applied(values).items()}
        for moment in moments(resume.own):
            moment["objects"]["own"] = assigned(moment["objects"]["own"], new, ())
        resume.shared["objects"] = assigned(resume.shared["objects"], new, ("others",))
        resume.context.changes += [*values.values(), *objects.values()]
        if self._is_edit and config.Settings().explicit_state():  # else the inference does, after the epoch's head
            self._reset_values(resume)

    def _reset_values(self, resume: Resume) -> None:
        """Drop the named values of `--reset` from the savepoint, so that they get their initial ones."""
        wanted, context = config.Settings().reset(), resume.context
        for name in (each for each in self._keywords if f"state.{each}" in wanted):
            saved = [each["objects"]["own"]["values"].pop(name, UNKNOWN) for each in moments(resume.own)]
            was, now = (each["values"].get(name, UNKNOWN) for each in (self._then, self._built))
            context.note(Change(f"`state.{name}`", was, now, True, saved[0]))

    def _leaves_of_objects(self, states: Mapping[str, Any]) -> dict[Path, Any]:
        """The numbers, strings and Nones in each `state_dict`, by path. Tensors count as weights."""
        return {
            path: each
            for name in self._things.others
            if name in states and name not in self._things.optimizers and name not in self._wrapped
            for path, each in islice(leaves(states[name], ("others", name), tensors=False), _LEAVES)
            if _is_number(each) or each is None or (type(each) is str and len(path) == 3)
        }

    def _is_setting(self, path: Path, change: Change) -> bool:
        """A number in a table, such as a vocabulary, has to stay as the weights know it. A string may name a run."""
        attributes = getattr(self._things.others[path[1]], "__dict__", {})
        is_attribute = len(path) == 3 and (path[2] in attributes or f"_{path[2]}" in attributes)
        return is_attribute and str not in (type(change.was), type(change.now))

    def _reset(self, saved: Mapping[Any, Any], now: Mapping[Any, Any], name: Callable[[Any], str]) -> dict[Any, Change]:
        """The values that `--reset` takes from the set-up, also if an earlier launch has seen their edit."""
        wanted = config.Settings().reset() if self._is_edit else ()
        return {key: each for key, each in compare(saved, saved, now, name).items() if each.name.strip("`") in wanted}

    def attach(self, resume: Resume | None) -> None:
        """Note the hyperparameters, to see which the script assigns after `track`."""
        self._after_track, self._had_moments = _group_leaves(self._settings.groups()), self._has_moments()

    def end_set_up(self, resume: Resume | None) -> None:
        """Complete the record, and merge the settings of the modules, optimizers and schedulers."""
        self._tensors.find()
        self._settings.find()
        groups, built = self._settings.groups(), self._built
        late = {path: each for path, each in _group_leaves(groups).items() if self._after_track.get(path, each) != each}
        for name, own in groups.items():
            for group, at_track in zip(own, built["groups"][name], strict=False):
                group.update(at_track | {"params": group["params"]})
        buffers = {name: _digest(each) for name, each in self._tensors.dense_buffers(persistent=False).items()}
        short = {name: plain(each) for name, each in self._tensors.dense_buffers(persistent=True).items()}
        built["short buffers"] = {name: each for name, each in short.items() if each is not OPAQUE}
        built |= self._settings.flags() | {"groups": groups, "assigned": late, "buffers": buffers}
        built["lambdas"] = lambdas.numbers(self._schedulers, self._client.began, self._bound_numbers)
        if resume is None or not self._then:
            return
        states = [(each, each["objects"]["own"]["others"]) for each in moments(resume.own)]
        for moment, others in states:
            moment["settings"]["schedulers"] |= {name: others[name] for name in self._wrapped if others.get(name)}
        if self._is_edit:
            self._merge_flags(resume)
            self._merge_members(resume)
            self._merge_buffers(resume)
            self._name_short_buffers(resume)
        if self._is_fresh or self._client.is_new_launch:  # else the script has loaded what it wrote meanwhile
            self._merge_hyperparameters(resume)
        for moment, others in states:
            others |= {name: each for name, each in moment["settings"]["schedulers"].items() if name in self._wrapped}

    def _merge_flags(self, resume: Resume) -> None:
        """An edited flag is not restored at all, so that the head of the epoch can still set it."""
        kinds = (
            ("frozen", "requires_grad", self._tensors.parameters),
            ("evaluating", "training", self._settings.modules),
        )
        for key, attribute, owners in kinds:
            saved, now = _flags(owners, resume.own["settings"][key]), _flags(owners, self._built[key])
            unknown = dict.fromkeys(owners if key == "frozen" else (), UNKNOWN)
            then = _flags(owners, self._then[key]) if key in self._then else unknown
            changes = compare(then, saved, now, partial(_name_of_flag, attribute))
            self._settings.edited |= applied(changes).keys()
            resume.context.changes += changes.values()
        for name in self._settings.edited.intersection(self._built["frozen"]):
            resume.shared["gradients"].pop(name, None)

    def _merge_members(self, resume: Resume) -> None:
        now, saved = members(self._built), members(resume.own["settings"])
        then: Tree = members(self._then) if "frozen" in self._then else dict.fromkeys(now, UNKNOWN)
        changes = compare(then, saved, now, "the parameters of `{}`".format)
        for name in applied(changes):
            if is_a(self._things.optimizers[name], "torch.distributed.optim", "ZeroRedundancyOptimizer"):
                raise StateMismatchError(_OTHER_PARTITION % name)
            self._then = regrouped(self._then, name, self._built)
            for moment in moments(resume.own):
                moment["settings"] = regrouped(moment["settings"], name, self._built)
        resume.context.changes += changes.values()

    def _merge_buffers(self, resume: Resume) -> None:
        """A buffer outside the `state_dict`, such as a table of positions, follows from the config."""
        then, now, views = self._then.get("buffers", {}), self._built["buffers"], resume.shared["buffers"]
        edited = [name for name in now if then.get(name, now[name]) != now[name] and views.get(name) is not None]
        saved = {name: _digest(views[name]) for name in edited}
        changes = compare(then, saved, now, applies=not resume.resized)
        for name in applied(changes):
            del views[name]
        resume.context.changes += changes.values()

    def _name_short_buffers(self, resume: Resume) -> None:
        """A persistent buffer comes from the savepoint, also if it is a setting, such as the weights of classes."""
        now, views = self._built["short buffers"], resume.shared["buffers"]
        saved = {name: plain(views[name]) for name in now if views.get(name) is not None}
        edits = compare(self._then.get("short buffers", {}), saved, now).items()
        untrained = {name: each._replace(applies=False) for name, each in edits if each.applies}
        changes = untrained | self._reset(saved, now, "`{}`".format)
        for name in applied(changes):
            del views[name]
        resume.context.changes += changes.values()

    def _merge_hyperparameters(self, resume: Resume) -> None:
        client, context = self._client, resume.context
        then, now = (_hyperparameters(each) for each in (self._then, self._built))
        late = self._assigned_after_track(resume) if self._is_edit else {}
        owners = by_optimizer(self._schedulers, self._things.optimizers)
        for moment in reversed(moments(resume.own)):  # the savepoint's own comes last
            merged, changes = hyperparameters.merged(then, moment["settings"], now, owners, applies=self._applies)
            moment["settings"] = assigned(merged, applied(late), ())
        context.changes += [*changes, *late.values()]
        if self._is_fresh and not resume.resized:
            layers = compare(self._then["layers"], self._then["layers"], self._built["layers"])
            if client.replays and (changes or layers):
                raise StateMismatchError(_OTHER_TRAINING % listed([*changes, *layers.values()]))
            if not client.is_new_launch:
                context.unapplied = listed(changes)

    def _assigned_after_track(self, resume: Resume) -> dict[Path, Change]:
        """No rate is scaled by these: the script may have computed them from restored values."""
        then, now = (_group_leaves(each["groups"]) | each.get("assigned", {}) for each in (self._then, self._built))
        paths = self._built["assigned"] | self._then.get("assigned", {})
        saved = {path: each for path, each in _group_leaves(resume.own["settings"]["groups"]).items() if path in paths}
        return compare(then, saved, now, name_of, applies=self._applies and self._had_moments == self._has_moments())

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Note the numbers that the first loop can read."""
        if self._constants is None and loop.frame is not None:
            read = loop.constants
            self._constants, self._read_constants = read(), read if resume else None

    def settle(self, resume: Resume) -> None:
        """Give the optimizers the edited hyperparameters, and the rates of edited functions."""
        if resume.context.is_edited:  # a `load_state_dict` of the optimizer's own has put back the old ones
            self._settings.load_groups(resume.own["settings"])
        for name, now in self._built["lambdas"].items() if self._applies else ():
            restored = lambdas.numbers(self._schedulers, self._client.began, self._bound_numbers)[name]
            then = self._then.get("lambdas", {}).get(name, {})
            resume.context.changes += [each for each in _observed(then, now, restored) if each.applies]
            # The attributes of a callable object are in the `state_dict`, and have their rows already.
            if any(each.applies and each.name.startswith(f"`{name}.lr_lambdas") for each in resume.context.changes):
                lambdas.recompute(self._schedulers[name])

    def verify(self, resume: Resume) -> None:
        """Add the edits of variables and attributes."""
        client, context, carried = self._client, resume.context, list[Change]()
        read, self._read_constants = self._read_constants, None
        if resume.resized is not None:
            resume.resized.report(self._constants or {})
        elif read is not None:
            numbers = resume.own.get("constants"), self._constants, read()
            carried = _observed(*({name: Text(text) for name, text in (each or {}).items()} for each in numbers))
        if client.replays and not client.rank and (changed := [each for each in carried if each.applies]):
            self._warn(_OTHER_NUMBERS, listed(changed))
        if self._is_fresh and not resume.resized:
            layers = _observed(
                self._then["layers"], self._built["layers"], _numbers_of_layers(self._things, client.began)
            )
            told = [each for each in layers if not (context.has_other_batches and "batch_size" in each.name)]
            (context.changes if self._is_edit else carried).extend(told)
        context.changed = listed([each for each in carried if each.applies])
        if context.is_edited and not self._is_edit:
            context.lost = f"the set-up has changed {listed(context.changes)} in a restart."
        self._carried = carried if self._is_edit else []

    def amend(self, resume: Resume) -> None:
        """Log the table."""
        named = {*(each.name for each in resume.context.changes), *resume.context.amended}  # such as a new deadline
        rows = noteworthy([*resume.context.changes, *(each for each in self._carried if each.name not in named)])
        if rows and not self._client.rank:
            advice = [_NOT_APPLIED % self._why(resume)] * any(not each.applies for each in rows)
            self._warn("%s", "\n".join([_HEADING, *(f"  {printable(each)}" for each in table(rows)), *advice]))
            ignored = list(filter(_is_an_ignored_edit, rows))
            if ignored and self._applies and (resume.context.is_script_edited or self._client.is_explicit):
                self._warn(_IGNORED, printable(listed(ignored)), printable(shlex.quote(ignored[0].name.strip("`"))))
        if self._is_edit and self._client.is_explicit and not self._client.rank:
            changed = {each.strip("`") for each in (*resume.context.amendments, *resume.context.unplaced)}
            for name in sorted(set(config.Settings().reset()) - changed):
                self._warn(_NOTHING_RESET, printable(name))

    def _why(self, resume: Resume) -> str:
        if resume.resized:
            return "since the number of ranks has changed too"
        if not self._client.is_new_launch:
            return "since this is a restart"
        return "since it is a part of the training's state" if self._is_fresh else "since the script loads a state too"


def _observed(then: Tree, now: Tree, restored: Tree) -> list[Change]:
    """Compare values that the loops carry. Those restore only what they change, so the result tells what was saved."""
    overwritten = {name: each for name, each in restored.items() if now.get(name) != each}
    changes = compare(then, then | overwritten, dict(sorted(now.items())))
    return [each._replace(applies=name not in overwritten) for name, each in changes.items()]


def _is_an_ignored_edit(change: Change) -> bool:
    """A string may name the run, and an older checkpoint may not know what the set-up had built."""
    return not change.applies and change.was is not UNKNOWN and str not in (type(change.was), type(change.now))


def _is_number(value: object) -> bool:
    return type(value) in (bool, int, float)


def _hyperparameters(settings: Tree) -> Tree:
    return {key: settings.get(key, {}) for key in ("groups", "schedulers", "scalers")}


def _group_leaves(groups: Tree) -> dict[Path, Any]:
    return dict(leaves(groups, ("groups",)))


def _flags(names: Iterable[str], cleared: Iterable[str]) -> dict[str, Any]:
    without = set(cleared)
    return {name: name not in without for name in names}


def _name_of_flag(attribute: str, owner: str) -> str:
    return f"`{owner or 'model'}.{attribute}`"


def _digest(buffer: Any) -> str:
    return f"{[*local(buffer).shape]} #{content_key(local(buffer))[:12]}"


def _numbers_of_layers(things: Things, since: float) -> dict[str, list[float]]:
    """Such as the rate of a dropout: for each class and attribute, the values that it has."""
    found = defaultdict(set)
    for owner in (*(module for _, module in things.named_modules()), *things.loaders.values()):
        for key, value in getattr(owner, "__dict__", {}).items():
            is_number = type(value) in (int, float) and math.isfinite(value)
            if is_number and not key.startswith(_OF_THE_PROCESS) and not clock_of(value, since):
                found[f"{type(owner).__name__}.{key}"].add(value)
    return {name: sorted(values) for name, values in found.items()}
