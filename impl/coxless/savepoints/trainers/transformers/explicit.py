"""What `trainer_state.json` has beyond `Progress`. It is saved under `--state explicit`."""

from typing import Any

from transformers.trainer_callback import ExportableState

from coxless.savepoints._internal.introspection.libraries import Without
from coxless.savepoints.trainers import exported
from coxless.savepoints.trainers.transformers.progress import callbacks_of

KEY = "exported"
"""Beside `Progress` in a savepoint."""


def state_dict(trainer: Any, of_the_state: dict[str, Any]) -> dict[str, Any]:
    """Raises TypeError for a value that cannot be saved. of_the_state: the log and the like, from `Progress`."""
    callbacks = {name: exported.encode(each, f"{name}.state()") for name, each in _attributes(trainer).items()}
    return {"state": exported.encode(of_the_state, "trainer.state"), "callbacks": callbacks}


def load_state_dict(trainer: Any, of_the_state: dict[str, Any], tree: dict[str, Any]) -> None:
    """Undo `state_dict`."""
    of_the_state.update(exported.decode(tree["state"]))
    for name, callback in callbacks_of(trainer).items():
        for key, value in exported.decode(tree["callbacks"].get(name, {})).items():
            setattr(callback, key, value)


def left_alone(trainer: Any) -> list[Without]:
    """Return the attributes of callbacks that `state_dict` has."""
    return [Without(callbacks_of(trainer)[name], list(each)) for name, each in _attributes(trainer).items()]


def _attributes(trainer: Any) -> dict[str, Any]:
    callbacks = callbacks_of(trainer).items()
    return {name: each.state().get("attributes", {}) for name, each in callbacks if isinstance(each, ExportableState)}
