"""The plan that follows from the reports. Timeouts and blame are inputs, which the search chooses."""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from coxless_model.savepoints.mirrors.state import (
    COMMIT,
    FAIL,
    FINISH,
    LOAD,
    NOBODY,
    START,
    STOP,
    WAIT,
    Copy,
    Job,
    Machine,
    Placed,
    Plan,
    Saved,
)

AT_ONCE, PATIENT, TRIAL = "at once", "patient", "trial"
COMPLETING = "completing"
"""The plan may complete a checkpoint from memory. The library tries that once, and the model any number of times."""


class Report(NamedTuple):
    machine: int
    copies: tuple[tuple[Saved, frozenset[int], bool], ...]
    """Each with its parts, and whether it is known to be committed."""
    leaving: bool
    candidate: tuple[Saved, frozenset[int]] | None = None
    """With the parts that the machine has written itself."""
    uploaded: Saved | None = None
    ending: str = ""
    broken: bool = False
    was_away: bool = False
    has_trained: bool = False


class Question(NamedTuple):
    """All that a plan depends on."""

    reports: tuple[Report, ...]
    mode: str
    checkpoint: Saved | None
    progress: bool
    uploads: bool = True
    """False in the first edition."""
    incomplete: tuple[Copy, ...] = ()


def question(job: Job, mode: str) -> Question:
    reports = tuple(_report(who, job.machines[who], job.edition) for who in job.members)
    checkpoint, incomplete = job.checkpoint.saved if job.checkpoint else None, job.stored if mode == COMPLETING else ()
    return Question(reports, mode, checkpoint, job.progress, job.edition > 1, incomplete)


def _report(who: int, own: Machine, edition: int) -> Report:
    copies, candidate = tuple(each[:3] for each in own.copies), own.candidate
    written = (candidate.saved, frozenset({candidate.part})) if candidate else None
    return Report(
        who,
        copies,
        own.leaving,
        written,
        own.uploaded,
        own.ending,
        own.broken,
        own.was_away and edition > 1,
        own.has_trained,
    )


class Choices(NamedTuple):
    """The savepoints that a plan can name."""

    latest: Saved | None
    """The last one that is known to be committed; `whole`: the last such one whose parts are all there."""
    whole: Saved | None
    candidate: Saved | None
    """Written by all machines of the last start, and not committed."""
    in_doubt: bool
    """The folder may have a later one than `whole`."""


def choices(reports: Sequence[Report], missing: str = "") -> Choices:
    known = {saved for each in reports for saved, _, sure in each.copies if sure or missing == "only_committed"}
    usable = (each for each in known if len(_sources(reports, each)) == each.ranks or missing == "only_whole")
    latest, whole = max(known, default=None), max(usable, default=None)
    written = [each.candidate for each in reports if each.candidate]
    is_everywhere = len(dict(written)) == 1 and sum(len(parts) for _, parts in written) == written[0][0].ranks
    later = any(each.uploaded and latest and each.uploaded > latest for each in reports) and missing != "look_in_folder"
    if any(each.was_away for each in reports) and missing != "doubt_memory":
        later |= not any(each.has_trained and not each.was_away for each in reports)
    return Choices(latest, whole, written[0][0] if is_everywhere else None, whole is None or whole != latest or later)


@lru_cache(maxsize=1 << 14)
def plan(asked: Question, missing: str = "") -> Plan:
    reports = asked.reports
    everybody = tuple(each.machine for each in reports)
    latest, whole, candidate, in_doubt = choices(reports, missing)
    leavers = tuple(each.machine for each in reports if each.leaving or each.broken)
    kept, copies = candidate or whole or latest, 1 if missing == "two_keepers" else 2
    writers = _spread(_sources(reports, kept), everybody, 1)
    hands_over = asked.uploads and (candidate or whole) and any(each.leaving for each in reports)
    uploads = tuple(each.keepers[0] for each in writers) if hands_over else ()

    def end(action: str) -> Plan:
        return Plan(action, everybody, kept, writers)

    if endings := {each.ending for each in reports if each.ending}:
        return end(FINISH if FINISH in endings else FAIL)
    if all(each.leaving for each in reports):
        return end(STOP)
    if candidate:
        return Plan(COMMIT, everybody, candidate, uploads=uploads)
    if leavers == everybody:
        return end(FAIL)
    if leavers or asked.mode == PATIENT:
        stayers = [each for each in everybody if each not in leavers or missing == "keepers_stay"]
        uploads = () if any(each.uploaded == whole for each in reports) else uploads
        return Plan(WAIT, everybody, kept, _spread(_sources(reports, kept), stayers, copies), leavers, uploads)
    written = {part for each in asked.incomplete if each.saved == latest for part in each.parts}
    rest = {each.part: each.keepers[0] for each in writers if each.part not in written}
    if latest and not whole and len(written) + len(rest) == latest.ranks:
        uploads = tuple(rest.get(part, NOBODY) for part in range(latest.ranks))
        return Plan(WAIT, everybody, latest, _spread(_sources(reports, latest), everybody, copies), uploads=uploads)
    stored = None if missing == "use_checkpoint" else asked.checkpoint
    if stored and in_doubt and (whole is None or whole < stored):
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
    return tuple(map(Placed, sources, sources.values(), map(tuple, keepers), strict=False))
