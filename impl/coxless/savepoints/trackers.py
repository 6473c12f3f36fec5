"""Lets each start of a job continue the same runs of MLflow and W&B.

A run's key follows from the rank's seed, the run's project and name, the variables of the loops around the call, and
the number of such runs before it. So a script may skip the folds that it has finished. W&B takes the key as the run's
id. MLflow chooses ids itself, so the key is a tag there. Nothing has to be saved, and so a fault before the first
savepoint keeps the run too. If any of this fails, the script's call is made as it was written.

The script's own run id, a sweep of W&B, and a `resume=` other than "allow" win. MLflow cannot change a parameter, so an
edited one goes to the tag `coxless.changed.NAME`. W&B's config takes the values of the latest start, and a deleted run
is followed by a new one. Offline, W&B writes one folder for each start, all with the same id.

Patches:
    - `wandb.init`, and `create_run`, `log_param` and `log_batch` of `MlflowClient`: each start continues the runs of
      the first. MLflow's run gets the tag `coxless.run`.
"""

import functools
import inspect
import logging
import os
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

from coxless._internal.import_hook import ImportHook
from coxless.protocol.variables import variable
from coxless.savepoints.entropy import derived

logger = logging.getLogger(__name__)

TAG = "coxless.run"
_MLFLOW = "mlflow.tracking.client"
_WANDB_CHOICES = ("run_id", "resume_from", "fork_from", "sweep_id")
_WANDB_IDS = 16
"""The most ids that are tried for one run. W&B refuses the id of a deleted run for good."""
Call = Callable[..., Any]


class Trackers:
    """Wraps the functions that create a run. A wrapper gets the original function, and its arguments by name."""

    def __init__(self, seed: str) -> None:
        self._seed, self._pid = seed, os.getpid()
        self._opened: list[str] = []
        """The project and name of each run of this process."""
        self._params: dict[str, dict[str, str]] = {}
        """By the id of a continued run of MLflow: the parameters that earlier starts have logged."""
        self._configs: list[tuple[Any, dict[str, bool]]] = []
        """Each run's config of W&B, with the keys that it has had since `init`: whether an earlier start set them."""

    def install(self) -> None:
        """Wrap each library when it is imported."""
        ImportHook({"wandb": self._wrap_wandb, _MLFLOW: self._wrap_mlflow}, ()).install()

    def _wrap_wandb(self) -> None:
        self._wrap(sys.modules["wandb"], "init", self._init)
        config = getattr(sys.modules.get("wandb.sdk.wandb_config"), "Config", None)
        self._wrap(config, "_sanitize", self._set_config)  # all assignments pass it
        self._wrap(config, "setdefaults", self._set_defaults)

    def _wrap_mlflow(self) -> None:
        wrappers: dict[str, Call] = {"create_run": self._create, "log_batch": self._batch, "log_param": self._param}
        for name, wrapper in wrappers.items():
            self._wrap(getattr(sys.modules[_MLFLOW], "MlflowClient", None), name, wrapper)

    def _wrap(self, owner: object, name: str, wrapper: Call) -> None:
        try:
            original = getattr(owner, name)
            names = list(inspect.signature(original).parameters)
        except AttributeError, TypeError, ValueError:  # a folder "wandb" of logs can be imported, too
            return

        @functools.wraps(original)
        def wrapped(*arguments: Any, **named: Any) -> Any:
            if os.getpid() != self._pid:  # forked workers would all get the same key
                return original(*arguments, **named)
            positional = names[: len(arguments)]

            def call(given: dict[str, Any]) -> Any:
                rest = {key: value for key, value in given.items() if key not in positional}
                return original(*(given[key] for key in positional), *arguments[len(names) :], **rest)

            return _guarded(wrapper, call, dict(zip(names, arguments, strict=False), **named))

        setattr(owner, name, wrapped)

    def _key(self, *names: object) -> str:
        # DataParallel's loops count epochs. The import is late, since it brings torch.
        has_savepoints = variable("COXLESS_USES_SAVEPOINTS", os.environ)
        loops = import_module("coxless.savepoints.rank.session").loops_around_training() if has_savepoints else ""
        self._opened.append(label := ascii([*(str(each or "") for each in names), *[loops] * bool(loops)]))
        return derived(self._seed, label, self._opened.count(label))[:16]

    def _init(self, init: Call, given: dict[str, Any]) -> Any:
        def setting(name: str) -> object:
            settings = given.get("settings")
            own = settings.get(name) if isinstance(settings, dict) else getattr(settings, name, None)
            return given.get(name) or own or variable(f"WANDB_{name.upper()}", os.environ)

        declines = given.get("resume") is False or setting("resume") not in (None, "allow")
        if declines or given.get("id") or any(map(setting, _WANDB_CHOICES)):
            return init(given)
        key = self._key("wandb", setting("project"), setting("group"), setting("name"))
        for attempt in range(1, _WANDB_IDS + 1):
            try:
                run = init(given | {"id": key, "resume": "allow"})
                break
            except Exception as error:
                if attempt == _WANDB_IDS or not any(word in str(error) for word in (key, "deleted", "409")):
                    raise
                logger.warning("W&B refuses the run %s, so the job takes its next id: %r", key, error)
                key = derived(self._seed, key)[:16]
        if hasattr(config := getattr(run or sys.modules["wandb"], "config", None), "setdefaults"):
            self._note_config(config, given.get("config"))
        return run

    def _note_config(self, config: Any, given: Any) -> None:
        self._configs.append((config, keys := dict.fromkeys(config.keys(), False)))
        own = {*type(config)().keys(), *sys.modules["wandb.sdk.wandb_helper"].parse_config(given or {})}
        keys.update(dict.fromkeys(keys.keys() - own, True))

    def _initial_keys(self, config: Any) -> dict[str, bool]:
        return next((keys for each, keys in self._configs if each is config), {})

    def _set_config(self, check: Call, given: dict[str, Any]) -> Any:
        """A resumed run brings its config, and W&B refuses to change a value, such as a host or an edited rate."""
        if self._initial_keys(given["self"]).pop(given["key"].strip("-"), None) is None:
            return check(given)
        return check(given | {"allow_val_change": True})

    def _set_defaults(self, set_defaults: Call, given: dict[str, Any]) -> Any:
        """The script may read its settings from the config, so those of an earlier start must not hide an edit."""
        config, defaults = given["self"], sys.modules["wandb.sdk.wandb_helper"].parse_config(given["d"])
        if inherited := {key: each for key, each in defaults.items() if self._initial_keys(config).get(key)}:
            config.update(inherited)
        return set_defaults(given)

    def _create(self, create: Call, given: dict[str, Any]) -> Any:
        client, experiment, tags = given["self"], given.get("experiment_id"), given.get("tags") or {}
        name = given.get("run_name") or tags.get("mlflow.runName")
        key = self._key("mlflow", experiment, name, tags.get("mlflow.parentRunId"))
        try:
            found = client.search_runs([experiment or "0"], f"tags.`{TAG}` = '{key}'", max_results=1)
        except Exception as error:  # noqa: BLE001  The new run still gets its tag.
            logger.warning("MLflow cannot look for this job's run, so a new one begins: %s", error)
            found = []
        if not found:
            return create(given | {"tags": {**tags, TAG: key}})
        run_id = found[0].info.run_id
        client.update_run(run_id, status="RUNNING")
        self._params[run_id] = dict(found[0].data.params)
        return client.get_run(run_id)

    def _batch(self, log: Call, given: dict[str, Any]) -> Any:
        if given.get("run_id") in self._params and given.get("params"):
            given["params"] = [type(e)(e.key, self._loggable(given, e.key, e.value)) for e in given["params"]]
        return log(given)

    def _param(self, log: Call, given: dict[str, Any]) -> Any:
        if given.get("run_id") not in self._params:
            return log(given)
        value = self._loggable(given, given["key"], given["value"])
        result = log(given | {"value": value})
        return given["value"] if result is value else result

    def _loggable(self, given: dict[str, Any], key: str, value: object) -> object:
        """MLflow refuses to change a parameter, which would end each resume after an edit. So the edit is a tag."""
        if (first := self._params[given["run_id"]].get(key)) in (None, str(value)):
            return value
        try:
            given["self"].set_tag(given["run_id"], tag := f"coxless.changed.{key}", value)
        except Exception as error:  # noqa: BLE001  The script's own call would be refused too.
            logger.warning("MLflow keeps the first value of the parameter %r, and takes no tag for it: %r", key, error)
        else:
            logger.warning("MLflow keeps the first value of the parameter %r. The new one is in the tag %r.", key, tag)
        return first


def _guarded(wrapper: Call, original: Call, given: dict[str, Any]) -> Any:
    """Run a wrapper, and raise only an error that the script's own call raises."""
    results: list[Any] = []
    is_unchanged = False

    def call(arguments: dict[str, Any]) -> Any:
        nonlocal is_unchanged
        is_unchanged = arguments.keys() == given.keys() and all(arguments[key] is given[key] for key in given)
        results.append(original(arguments))
        return results[-1]

    try:
        return wrapper(call, dict(given))
    except Exception as error:
        if is_unchanged and not results:
            raise
        logger.warning("The tracker's run cannot be continued, so the script's call is made as written: %r", error)
    return results[-1] if results else original(given)
