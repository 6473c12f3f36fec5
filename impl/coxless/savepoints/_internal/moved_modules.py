"""Where the modules are now that checkpoints of earlier releases name, for the classes of their objects."""

_SAVEPOINTS = "coxless.savepoints"
_MOVED = {
    "coxless.adapters": f"{_SAVEPOINTS}.adapters",
    "coxless.inference": f"{_SAVEPOINTS}.inferred_state",
    "coxless.integrations": f"{_SAVEPOINTS}.trainers",
    "coxless.launcher.drivers": f"{_SAVEPOINTS}.launcher.drivers",
    "coxless.launcher.lifecycle": f"{_SAVEPOINTS}.launcher.lifecycle",
    "coxless.stores.objects": "coxless.storage.objects",
    "coxless.tracking": f"{_SAVEPOINTS}.rank",
}
"""A package or module with its new name. All modules below it have moved with it."""


def present_name(module: str) -> str:
    """Return the name that a module has now, for one that a release has written into a checkpoint."""
    old = next((each for each in _MOVED if f"{module}.".startswith(f"{each}.")), None)
    return module if old is None else _MOVED[old] + module.removeprefix(old)
