"""The plan that follows from the reports. Timeouts and blame are inputs, which the search chooses."""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from coxless_model.savepoints.mirrors.state import FAIL, LOAD, START, STOP, WAIT, Job, Placed, Plan, Saved

AT_ONCE, PATIENT, TRIAL = "at once", "patient", "trial"


class Report(NamedTuple):
    machine: int
    copies: tuple[tuple[Saved, frozenset[int], bool], ...]
    """Each with its parts, and whether it is known to be committed."""
    leaving: bool


class Question(NamedTuple):
    """All that a plan depends on."""

    reports: tuple[Report, ...]
    mode: str
    checkpoint: Saved | None
    progress: bool


def question(job: Job, mode: str) -> Question:
    machines = ((who, job.machines[who]) for who in job.members)
    reports = tuple(Report(who, tuple(each[:3] for each in own.copies), own.leaving) for who, own in machines)
    return Question(reports, mode, job.checkpoint.saved if job.checkpoint else None, job.progress)


@lru_cache(maxsize=1 << 14)
def plan(asked: Question, missing: str = "") -> Plan:
    reports = asked.reports
    everybody = tuple(each.machine for each in reports)
    known = {saved for each in reports for saved, _, sure in each.copies if sure or missing == "only_committed"}
    usable = (each for each in known if len(_sources(reports, each)) == each.ranks or missing == "only_whole")
    latest, whole = max(known, default=None), max(usable, default=None)
    leavers = tuple(each.machine for each in reports if each.leaving)
    kept, copies = whole or latest, 1 if missing == "two_keepers" else 2

    def end(action: str) -> Plan:
        return Plan(action, everybody, kept, _spread(_sources(reports, kept), everybody, 1))

    if leavers == everybody:
        return end(STOP)
    if leavers or asked.mode == PATIENT:
        stayers = [each for each in everybody if each not in leavers or missing == "keepers_stay"]
        return Plan(WAIT, everybody, kept, _spread(_sources(reports, kept), stayers, copies), leavers)
    stored = None if missing == "use_checkpoint" else asked.checkpoint
    if stored and (whole is None or (whole != latest and whole < stored)):
        return Plan(LOAD, everybody, stored, _spread(dict.fromkeys(range(stored.ranks), ()), everybody, 1))
    if whole is None and (latest or (asked.progress and missing != "ask_store")):
        return end(FAIL)
    if asked.mode == TRIAL:
        reports = (*reports[1:], reports[0])
    ring, sources = tuple(each.machine for each in reports), _sources(reports, whole)
    if len(sources) != len(ring):
        return Plan(START, ring, whole, _spread(sources, ring, copies))
    parts = (Placed(part, have, (ring[part:] + ring[:part])[:copies]) for part, have in sources.items())
    return Plan(START, ring, whole, tuple(parts))


def _sources(reports: Sequence[Report], saved: Saved | None) -> dict[int, tuple[int, ...]]:
    held = {each.machine: parts for each in reports for which, parts, _ in each.copies if which == saved}
    there = sorted({part for parts in held.values() for part in parts})
    return {part: tuple(who for who in held if part in held[who]) for part in there}


def _spread(sources: Mapping[int, tuple[int, ...]], machines: Sequence[int], copies: int) -> tuple[Placed, ...]:
    """Parts stay where they are, and further copies go where the fewest are. The first keepers take turns."""
    keepers: list[list[int]] = []
    for have in sources.values():
        firsts = [chosen[0] for chosen in keepers if chosen]
        keepers.append(sorted((each for each in machines if each in have), key=firsts.count)[:copies])
    for chosen in keepers:
        kept = [each for some in keepers for each in some]
        chosen.extend(sorted((each for each in machines if each not in chosen), key=kept.count)[: copies - len(chosen)])
    return tuple(map(Placed, sources, sources.values(), map(tuple, keepers)))
