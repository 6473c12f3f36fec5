"""Lets each start of a job continue the same runs of MLflow and W&B.

A run's key follows from the rank's seed, the run's project and name, and the number of such runs before it. W&B takes
the key as the run's id. MLflow chooses ids itself, so the key is a tag there. Nothing has to be saved, and so a fault
before the first savepoint keeps the run too.
"""

import functools
import inspect
import logging
import os
import sys
from collections.abc import Callable
from typing import Any

from coxless._internal.import_hook import ImportHook
from coxless.protocol.variables import variable
from coxless.savepoints.entropy import derived

logger = logging.getLogger(__name__)

TAG = "coxless.run"
_MLFLOW = "mlflow.tracking.client"
_WANDB_CHOICES = ("run_id", "resume_from", "fork_from", "sweep_id")
opened: list[str] = []
"""The project and name of each run of this process. The decorator cuts it back before it calls a function again."""
Call = Callable[..., Any]


class Trackers:
    """Wraps the functions that create a run. A wrapper gets the original function, and its arguments by name."""

    def __init__(self, seed: str) -> None:
        self._seed, self._pid = seed, os.getpid()
        self._params: dict[str, dict[str, str]] = {}
        """By the id of a continued run of MLflow: the parameters that earlier starts have logged."""

    def install(self) -> None:
        """Wrap each library when it is imported."""
        ImportHook({"wandb": self._wrap_wandb, _MLFLOW: self._wrap_mlflow}, ()).install()

    def _wrap_wandb(self) -> None:
        self._wrap(sys.modules["wandb"], "init", self._init)

    def _wrap_mlflow(self) -> None:
        wrappers: dict[str, Call] = {"create_run": self._create, "log_batch": self._batch, "log_param": self._param}
        for name, wrapper in wrappers.items():
            self._wrap(getattr(sys.modules[_MLFLOW], "MlflowClient", None), name, wrapper)

    def _wrap(self, owner: object, name: str, wrapper: Call) -> None:
        if (original := getattr(owner, name, None)) is None:  # a folder "wandb" of logs can be imported, too
            return
        names = list(inspect.signature(original).parameters)

        @functools.wraps(original)
        def wrapped(*arguments: Any, **named: Any) -> Any:
            if os.getpid() != self._pid:  # forked workers would all get the same key
                return original(*arguments, **named)
            positional = names[: len(arguments)]

            def call(given: dict[str, Any]) -> Any:
                rest = {key: value for key, value in given.items() if key not in positional}
                return original(*(given[key] for key in positional), *arguments[len(names) :], **rest)

            return wrapper(call, dict(zip(names, arguments, strict=False), **named))

        setattr(owner, name, wrapped)

    def _key(self, *names: object) -> str:
        opened.append(label := ascii([str(each or "") for each in names]))
        return derived(self._seed, label, opened.count(label))[:16]

    def _init(self, init: Call, given: dict[str, Any]) -> Any:
        def setting(name: str) -> object:
            settings = given.get("settings")
            own = settings.get(name) if isinstance(settings, dict) else getattr(settings, name, None)
            return given.get(name) or own or variable(f"WANDB_{name.upper()}", os.environ)

        declines = given.get("resume") is False or setting("resume") not in (None, "allow")
        if declines or given.get("id") or any(map(setting, _WANDB_CHOICES)):
            return init(given)
        key = self._key("wandb", setting("project"), setting("group"), setting("name"))
        return init(given | {"id": key, "resume": "allow"})

    def _create(self, create: Call, given: dict[str, Any]) -> Any:
        client, experiment, tags = given["self"], given.get("experiment_id"), given.get("tags") or {}
        name = given.get("run_name") or tags.get("mlflow.runName")
        key = self._key("mlflow", experiment, name, tags.get("mlflow.parentRunId"))
        try:
            found = client.search_runs([experiment or "0"], f"tags.`{TAG}` = '{key}'", max_results=1)
        except sys.modules["mlflow.exceptions"].MlflowException as error:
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
        given["self"].set_tag(given["run_id"], tag := f"coxless.changed.{key}", value)
        logger.warning("MLflow keeps the first value of the parameter %r. The new one is in the tag %r.", key, tag)
        return first
