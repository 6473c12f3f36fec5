"""A system with its bounds as a plain value.

A trace file holds this value, and the system can be built from it again.
"""

from collections.abc import Callable, Mapping
from importlib.metadata import entry_points
from typing import Any

from coxless_model import hosts
from coxless_model.checker.system import System
from coxless_model.failover.state import GUARDS as FAILOVER_GUARDS
from coxless_model.failover.system import PROTOCOL as FAILOVER
from coxless_model.failover.system import Failover
from coxless_model.moves import fencing, moving
from coxless_model.runs import names
from coxless_model.savepoints.machine.ledger import GUARDS as SAVEPOINT_GUARDS
from coxless_model.savepoints.machine.system import PROTOCOL as SAVEPOINTS
from coxless_model.savepoints.machine.system import Savepoints
from coxless_model.savepoints.mirrors.state import GUARDS as MIRROR_GUARDS
from coxless_model.savepoints.mirrors.system import PROTOCOL as MIRRORS
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.spec.environment import Budgets as HardenedBudgets
from coxless_model.spec.environment import Hardened, hardened
from coxless_model.spec.mutants import EQUIVALENT, MUTANTS
from coxless_model.spec.naive import Budgets as NaiveBudgets
from coxless_model.spec.naive import Naive, naive
from coxless_model.spec.two_phase_commit import TwoPhaseCommit

BUDGETS: Mapping[str, tuple[str, ...]] = {
    "hardened": HardenedBudgets._fields,
    moving.PROTOCOL: moving.FAULTS,
    "naive": NaiveBudgets._fields,
    "two-phase-commit": (),
}
"""The faults that the environment of each protocol knows."""

BOUNDS: Mapping[str, tuple[str, ...]] = {
    "hardened": ("ranks", "iterations", "min_ranks", "lag", "missing", "beyond"),
    moving.PROTOCOL: ("ranks", "iterations", "min_ranks", "lag"),
    "naive": ("ranks", "iterations", "cold_start"),
    "two-phase-commit": ("ranks", "flaw"),
}
"""What else each of them can be told."""

FORMERLY_NAIVE = "drawn"
"""The name of the naive protocol up to 0.6.0. The traces that have it begin with a cold start."""

MOST_RANKS = 256
"""Of a trace. A search takes far fewer."""
MOST_MACHINES = 8
"""A state of `mirrors` or `failover` may have a step for each subset of them."""
MOST = 1_000_000
"""Of iterations, of each fault, and of every other bound."""
SYSTEMS = "coxless.systems"
"""The entry points of the systems in other packages, such as `training`: the model cannot import the library.

Each is a function of the name of a mutant (or "") and the bounds. Its systems have an attribute `configuration`.
"""

Configuration = Mapping[str, Any]
_WITH_GUARDS: Mapping[str, tuple[Any, Mapping[str, str]]] = {
    SAVEPOINTS: (Savepoints(), SAVEPOINT_GUARDS),
    MIRRORS: (Mirrors(), MIRROR_GUARDS),
    FAILOVER: (Failover(), FAILOVER_GUARDS),
    fencing.PROTOCOL: (fencing.Fencing(), fencing.GUARDS),
}


def protocols() -> tuple[str, ...]:
    return (*BUDGETS, *_WITH_GUARDS, hosts.PROTOCOL, *sorted(entry_points(group=SYSTEMS).names))


def protocol_of(system: System) -> str:
    """The name of the system's model; empty if it has no configuration."""
    if isinstance(system, moving.Moving):
        return moving.PROTOCOL
    for kind, name in ((Hardened, "hardened"), (Naive, "naive"), (TwoPhaseCommit, "two-phase-commit")):
        if isinstance(system, kind):
            return name
    return str((getattr(system, "configuration", None) or {}).get("protocol", ""))


def configuration(system: System) -> dict[str, Any]:
    """What it takes to build the system again. Budgets of zero are left out."""
    if isinstance(system, Hardened):
        setting = system.setting
        _refuse_variants(setting.variants)
        bounds = {
            "ranks": setting.ranks,
            "iterations": setting.iterations,
            "min_ranks": setting.min_ranks,
            "lag": setting.lag,
        }
        if isinstance(system, moving.Moving):
            return {"protocol": moving.PROTOCOL, **bounds, "budgets": _spent(system.budgets)}
        beyond = {"beyond": True} if system.beyond else {}
        return {
            "protocol": "hardened",
            "missing": list(setting.missing),
            **bounds,
            **beyond,
            "budgets": _spent(system.budgets),
        }
    if isinstance(system, Naive):
        _refuse_variants(system.variants)
        bounds = {"ranks": system.ranks, "iterations": system.iterations}
        start = {"cold_start": True} if system.cold_start else {}
        return {"protocol": "naive", **bounds, **start, "budgets": _spent(system.budgets)}
    if isinstance(system, TwoPhaseCommit):
        return {"protocol": "two-phase-commit", "flaw": system.flaw, "ranks": system.managers}
    if own := getattr(system, "configuration", None):
        return dict(own)
    raise TypeError(f"no configuration is known for {system.name}")


def _refuse_variants(variants: tuple[tuple[str, Any], ...]) -> None:
    if variants:
        raise ValueError(f"a trace file cannot hold the code of the variant of {variants[0][0]}")


def configured(configuration: Configuration) -> System:
    """The system of a configuration; a ValueError says what is wrong with it."""
    given = dict(configuration)
    protocol = given.pop("protocol", None)
    budgets = given.pop("budgets", {})
    if protocol == FORMERLY_NAIVE:
        protocol, given = "naive", {"cold_start": True, **given}
    if not isinstance(protocol, str) or protocol not in (*BUDGETS, *_WITH_GUARDS):
        protocol = names.named(str(protocol), protocols(), "protocol")
    if not isinstance(budgets, Mapping):
        raise ValueError(f"the budgets have to be named, not {budgets!r:.60}")
    for name, value in (*budgets.items(), *given.items()):
        if name in budgets or name in ("ranks", "iterations", "min_ranks", "lag"):
            _check_number(name, value)
    if protocol in _WITH_GUARDS:
        latest = getattr(_WITH_GUARDS[protocol][0], "edition", 0)
        edition = given.pop("edition", 1) if latest else None  # the traces of the first edition name none
        if type(edition or 0) is not int or edition not in (None, *range(1, latest + 1)):
            raise ValueError(f"edition is {edition!r:.60}, and this coxless knows 1 to {latest}: upgrade it")
        system = _with_guards(protocol, str(given.pop("mutant", "")), {**given, **budgets})
        return system._replace(edition=edition or 1) if isinstance(system, Mirrors | Failover) else system
    if protocol == hosts.PROTOCOL:
        return _hosts(str(given.pop("mutant", "")), {**given, **budgets})
    if protocol not in BUDGETS:
        make: Callable[[str, Configuration], System] = entry_points(group=SYSTEMS)[protocol].load()
        return make(str(given.pop("mutant", "")), {**given, **budgets})
    strange = sorted(set(given) - set(BOUNDS[protocol]))
    if strange:
        known = ", ".join(each for each in BOUNDS[protocol] if each != "cold_start")  # no command has that option
        raise ValueError(f"the {protocol} protocol knows no {', '.join(strange)}; it knows {known}")
    unknown = sorted(set(budgets) - set(BUDGETS[protocol]))
    if unknown:
        raise ValueError(f"the {protocol} protocol knows no budget for {', '.join(unknown)}")
    if protocol == "naive" and given.get("ranks") == 1:
        raise ValueError("ranks is 1: give 2 or more, since a rank of the naive model always asks for the others")
    if "missing" in given:
        given["missing"] = _guards(given["missing"])
    try:
        if protocol == "two-phase-commit":
            return TwoPhaseCommit(given.pop("ranks"), given.pop("flaw", None), **given)
        if protocol == "naive":
            cold_start = bool(given.pop("cold_start", False))
            return naive(**given, **budgets)._replace(cold_start=cold_start)
        if protocol == moving.PROTOCOL:
            return moving.Moving(*hardened(**given, **budgets)._replace(name=protocol))
        beyond = given.pop("beyond", False)
        return hardened(**given, **budgets)._replace(beyond=bool(beyond))
    except (TypeError, KeyError) as error:
        raise ValueError(f"the {protocol} protocol cannot be configured so: {error}") from None


def _with_guards(protocol: str, mutant: str, options: Configuration) -> System:
    usual, guards = _WITH_GUARDS[protocol]
    known = ("ranks", "iterations", *usual.budgets._fields)
    if unknown := sorted(options.keys() - set(known)):
        raise ValueError(f"the {protocol} protocol knows no {', '.join(unknown)}; it knows {', '.join(known)}")
    for name, value in options.items():
        _check_number(name, value)
    if protocol != SAVEPOINTS and options.get("ranks", 0) > MOST_MACHINES:
        raise ValueError(f"ranks is {options['ranks']}: give a number from 1 to {MOST_MACHINES}")
    faults = {name: options[name] for name in usual.budgets._fields if name in options}
    system: System = usual._replace(
        ranks=options.get("ranks", usual.ranks),
        ticks=options.get("iterations", usual.ticks),
        budgets=type(usual.budgets)(**faults) if faults else usual.budgets,
        missing=mutant and names.named(mutant, guards, "guard", f"known: {', '.join(guards)}"),
    )
    return system


def _hosts(mutant: str, options: Configuration) -> System:
    if unknown := sorted(options.keys() - {"ranks"}):
        raise ValueError(f"hosts knows no {', '.join(unknown)}, only ranks: its faults and iterations have no bound")
    return hosts.Hosts(options.get("ranks", 2), mutant and names.named(mutant, hosts.GUARDS, "guard"))


def _check_number(name: str, value: Any) -> None:
    if type(value) is not int:
        raise ValueError(f"{name} has to be a {'whole ' if type(value) is float else ''}number, not {value!r:.60}")
    least, most = int(name in ("ranks", "iterations", "min_ranks")), MOST_RANKS if name == "ranks" else MOST
    if not least <= value <= most:
        raise ValueError(f"{name} is {value!r:.60}: give a number from {least} to {most}")


def _guards(missing: Any) -> list[str]:
    if not isinstance(missing, list | tuple):
        raise ValueError(f"the missing guards have to be a list, not {missing!r:.60}")
    known = [each.guard for each in (*MUTANTS, *EQUIVALENT)]
    return [names.named(str(each), known, "guard", "`coxless mutants --list` lists the guards") for each in missing]


def _spent(budgets: Any) -> dict[str, int]:
    return {name: value for name, value in budgets._asdict().items() if value}
