"""The list of all models, and how a typed name or a system finds its entry."""

from collections.abc import Mapping
from typing import NamedTuple

from coxless_model.checker.system import System
from coxless_model.registry import jobs, protocols
from coxless_model.registry.entry import Entry
from coxless_model.runs import names
from coxless_model.runs.configuration import protocol_of
from coxless_model.runs.mutant_runs import AnyMutant

PROTOCOL = protocols.HardenedEntry()
MODELS: Mapping[str, Entry] = {
    each.name: each
    for each in (
        PROTOCOL,
        jobs.SavepointsEntry(),
        jobs.MirrorsEntry(),
        jobs.FailoverEntry(),
        protocols.TrainingEntry(),
        protocols.HostsEntry(),
        protocols.FencingEntry(),
        protocols.MovingEntry(),
        protocols.NaiveEntry(),
        protocols.TwoPhaseCommitEntry(),
    )
}


class Subject(NamedTuple):
    """A model, or one of its mutants."""

    model: Entry
    guard: str = ""

    @property
    def name(self) -> str:
        return self.model.mutant_name(self.guard) if self.guard else self.model.name

    @property
    def mutant(self) -> AnyMutant | None:
        return self.model.mutants().get(self.guard) if self.guard else None


def entry_of(system: System) -> Entry:
    """The entry of a system. One that is not registered gets the defaults of the interface."""
    return MODELS.get(protocol_of(system)) or Entry()


def taken_by(command: str) -> tuple[Entry, ...]:
    return tuple(each for each in MODELS.values() if command in each.commands)


def subject_named(given: str) -> Subject:
    """What `MODEL`, `MODEL:GUARD`, `GUARD` or `without_GUARD` means. Raises ValueError with similar names."""
    first, _, guard = given.partition(":")
    if name := names.find(first, MODELS):
        model = MODELS[name]
        if guard and not model.guards():
            raise ValueError(f"{name} has no mutants: leave out {f':{guard}'!r:.200}")
        listing = f"`coxless mutants --list {name}` lists them"
        return Subject(model, guard and names.named(guard, model.guards(), "guard", listing))
    # Reversed, so that the protocol wins a name that two models share.
    mutants = {guard: Subject(each, guard) for each in reversed(taken_by("mutants")) for guard in each.guards()}
    if found := names.find(given, (*mutants, *(f"without_{guard}" for guard in mutants))):
        return mutants[found.removeprefix("without_")]
    listing = f"the models are {', '.join(MODELS)}, and `coxless mutants --list` lists the mutants"
    advice = names.advice(first, MODELS if guard else (*MODELS, *mutants), listing)
    raise ValueError(f"unknown protocol or mutant {given!r:.200}; {advice}")
