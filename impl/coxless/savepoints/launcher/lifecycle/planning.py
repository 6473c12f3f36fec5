"""What a job does between two starts, from the reports of its machines. It does no I/O, and reads no clock.

- M1: The savepoint that is resumed was committed, and all its parts are there. No later one is both.
- M2: When a plan is committed, each part is on two machines that stay, or on the only one.
- M3: A job never starts from step 0 while a machine or the store knows of a committed savepoint.
- M9: A job that ends or is stopped keeps its newest whole state, committed or not.
- M11: The memory of machines that were left behind never wins over a newer checkpoint.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

from coxless.launcher import identity
from coxless.launcher.records import Machine
from coxless.savepoints.entropy import Entropy, needs_restart, word_of
from coxless.savepoints.faults import OF_A_COLLECTIVE
from coxless.savepoints.interval import FaultHistory
from coxless.savepoints.launcher.lifecycle.blame import FailureAnalysis, cut_off, judge
from coxless.savepoints.machine import Saved
from coxless.savepoints.records import Absence, Action, Ending, Outcome, Part, Past, Placed, Plan, Report

_AGAIN = 60.0
"""Seconds after which a job that waits says so again."""
_SET_UPS = 5
"""The set-up of a restart may take so many times as long as the first one, and at least `_SHORTEST_SET_UP` (s)."""
_SHORTEST_SET_UP = 60.0
_RESEEDED = "the ranks start again with the checkpoint's random seed, which --savepoints with --checkpoint avoids"


class Limits(NamedTuple):
    """What the user has asked for. Times are in seconds."""

    full: int
    """The number of ranks with all machines."""
    least: int
    join_timeout: float
    """How long the first start waits for all machines."""
    rejoin_timeout: float
    """The same for a later one."""
    timeout: float
    """How much longer a job waits that cannot go on."""


class Fallback(NamedTuple):
    """What there is beside the memory of the machines."""

    saved: Saved | None = None
    """The newest whole checkpoint, and so are `name` and `parts`."""
    name: str = ""
    parts: tuple[Part, ...] = ()
    progress: int | None = None
    """The step of a savepoint that this run has committed, if the store knows of one."""
    error: str = ""
    """Why the checkpoint folder cannot be used."""
    unread: bool = False
    """With that error, it may hold a newer checkpoint."""
    entropy: Entropy = ()
    """That of the checkpoint, and so is `faults`."""
    faults: FaultHistory = FaultHistory()
    incomplete: tuple[tuple[Saved, Part], ...] = ()
    """The parts of newer checkpoints that lack others."""


def plan(reports: Sequence[Report], limits: Limits, fallback: Fallback | None = None) -> Plan | None:
    """The next plan; None if it depends on the fallback, which takes I/O to find out."""
    reports = sorted(reports, key=lambda each: each.machine.first_rank)
    latest, whole = savepoints_in(reports)
    cut = cut_off(reports)
    verdict = _verdict(reports, limits, latest, excused=bool(cut) or any(each.broken for each in reports))
    past = verdict.past
    draft = Plan(Action.WAIT, past, tuple(each.machine for each in reports), latest, cause=verdict.cause)
    if (ending := _ending(reports, verdict)) is not None:
        if draft.cause and draft.cause.lateness == OF_A_COLLECTIVE and any(each.ending for each in reports):
            draft = draft._replace(cause=None)  # a launcher has ended its ranks, and this one has lost its peers
        return _end(draft, reports, ending)
    if not cut and (candidate := candidate_in(reports)) is not None:
        return Plan(Action.COMMIT, past_of(reports), draft.machines, candidate, uploads=_uploads(reports, candidate))

    waited, patience = max(each.waited for each in reports), limits.rejoin_timeout if past.size else limits.join_timeout
    left = patience + limits.timeout - waited
    connected = [each for each in reports if each.machine.member not in cut]
    departures = _departures(reports, verdict) | cut
    stayers = [place for place, each in enumerate(reports) if each.machine.member not in departures]
    if cut and (2 * len(cut) > len(reports) or savepoints_in(connected)[1] != whole or not stayers):
        note = f"the job cannot do without a machine, and {next(iter(cut.values()))}"
        return draft._replace(note=note, delay=1.0) if left > 0 else _end(draft, reports, Ending(Outcome.FAILED, note))
    if not stayers:
        return _end(draft, reports, Ending(Outcome.FAILED, f"no machine is left: {max(departures.values())}"))
    kept = whole or latest
    draft = draft._replace(saved=kept, parts=_spread(_sources(reports, kept, without=cut), stayers, 2))
    if departures:
        uploads = () if any(each.uploaded == whole for each in reports) else _uploads(reports, whole)
        return draft._replace(departures=tuple(departures.items()), uploads=uploads)

    size = sum(each.machine.ranks for each in reports)
    here = f"{size} of {limits.full} ranks have a machine"
    needs = f"at least {limits.least}" if limits.least < limits.full else "all, unless it has --nnodes MIN:MAX"
    refusal = dict(past.refused).get(size, f"the job needs {needs}" * (size < limits.least))
    if obstacle := refusal or _doubt(reports, past):
        if left <= 0:
            reason = f"after {waited:.0f} s (--rejoin-timeout and --advance-timeout) only {here}: {obstacle}"
            return _end(draft, reports, Ending(Outcome.FAILED, reason))
        note = f"{here}, so the job waits for up to {left:.0f} s: {obstacle}"
        return draft._replace(note=note, delay=min(left, _AGAIN))
    if size < (past.size or limits.full) and waited < patience:
        note = f"{here}: unless more come within {patience - waited:.0f} s, the job goes on with these"
        return draft._replace(note=note, delay=patience - waited)
    if whole is not None and whole == latest and _uploaded(reports, latest) is None and not _may_be_stale(reports):
        return _start(draft, reports, limits)
    if fallback is None:
        return None
    return _complete(draft, reports, fallback) or _fall_back(draft, reports, limits, fallback)


def _may_be_stale(reports: Sequence[Report]) -> bool:
    """Whether some machine was away, and none has trained with the job all along."""
    present = [each for each in reports if each.absence is Absence.NONE]
    return len(present) < len(reports) and not any(each.pause for each in present)


def _doubt(reports: Sequence[Report], past: Past) -> str:
    """Why these machines must not go on alone: neither their number, the store nor a folder vouches for them."""
    if 2 * len(reports) > past.machines or any(e.checkpoints or e.absence is not Absence.STORE_LOST for e in reports):
        return ""
    return (
        "the store has lost its data, and the other machines may have finished the job. If they have not, start their "
        "replacements. A job with --checkpoint can tell by itself"
    )


def savepoints_in(reports: Sequence[Report]) -> tuple[Saved | None, Saved | None]:
    """The last savepoint that these machines know to be committed, and the last of which they have all parts."""
    known = sorted({copy.saved for each in reports for copy in each.copies if copy.committed}, key=_age, reverse=True)
    whole = (saved for saved in known if is_whole(saved, _sources(reports, saved)))
    return next(iter(known), None), next(whole, None)


def candidate_in(reports: Sequence[Report]) -> Saved | None:
    """The savepoint that all machines of the last start have written and not committed, with the first one's step."""
    plans = _senior(reports).past.plans
    found = {each.candidate.part: each.candidate for each in reports if each.candidate and each.past.plans == plans}
    if len({(each.saved.number, each.place) for each in found.values()}) != 1:
        return None
    saved = found[min(found)].saved
    return saved if is_whole(saved, found) else None


def _uploads(reports: Sequence[Report], saved: Saved | None) -> tuple[tuple[Part, int], ...]:
    parts = _spread(_sources(reports, saved), range(len(reports)), 1) if any(each.leaving for each in reports) else ()
    return tuple((each.part, each.keepers[0]) for each in parts)


def _uploaded(reports: Sequence[Report], latest: Saved | None) -> Saved | None:
    """A savepoint after the last commit, whose hand-over was cut short."""
    uploaded = max((each.uploaded for each in reports if each.uploaded), key=_age, default=None)
    return uploaded if uploaded and (latest is None or _age(latest) < _age(uploaded)) else None


def past_of(reports: Sequence[Report]) -> Past:
    """What these machines remember together."""
    past = _senior(reports).past
    damaged = dict(past.damaged) | {name: why for each in reports for name, why in each.damaged}
    return past._replace(damaged=tuple(damaged.items()))


def is_whole(saved: Saved, parts: Collection[Part]) -> bool:
    """Whether these are all its parts."""
    return sum(part.stop - part.first for part in parts) == saved.ranks


def parts_of(machines: Sequence[Machine]) -> list[Part]:
    """The ranks that each machine of a start runs."""
    stops = accumulate(each.ranks for each in machines)
    return [Part(stop - each.ranks, stop) for each, stop in zip(machines, stops, strict=True)]


def reads_remotely(start: Plan) -> bool:
    """Whether ranks of this start may need slots that their machine does not keep."""
    is_resharded = [each.part for each in start.parts] != parts_of(start.machines)
    return is_resharded and any(len(each.keepers) < len(start.machines) for each in start.parts)


def _senior(reports: Sequence[Report]) -> Report:
    """In a store that has lost its data, a new machine may have made plans alone before the others came back."""
    return max(reports, key=lambda each: (each.past.size > 0, each.past.plans))


def _age(saved: Saved) -> tuple[int, ...]:
    return saved.tick, saved.step, saved.number


def _verdict(reports: Sequence[Report], limits: Limits, latest: Saved | None, *, excused: bool) -> FailureAnalysis:
    past = past_of(reports)
    ran = [each for each in reports if each.ran and each.past.plans == past.plans]
    past = past._replace(plans=past.plans + 1)
    if excused or len(ran) < past.machines or any(each.leaving for each in ran):
        # Without a machine, the ranks of the others fail in any way. Only a broken one's own error says something.
        cause = next((each.failure for each in ran if each.broken and each.failure), None)
        return FailureAnalysis(past._replace(trial=None), cause=cause)
    if refusal := next((each.refusal for each in ran if each.refusal), ""):
        verdict = FailureAnalysis(past, hopeless=refusal)
    else:
        failures = [each.failure for each in ran if each.failure]
        if len(reports) > len(ran):  # the ranks were ended for a new machine, and some have lost their peers first
            failures = [each for each in failures if each.lateness != OF_A_COLLECTIVE]
        verdict = judge(past, failures, latest.step if latest else 0)
    untried = latest is None or latest.ranks != past.size
    if verdict.hopeless and past.size < limits.full and (refusal or untried):
        why = refusal or f"the script fails with a world size of {past.size}: {verdict.hopeless}"
        return verdict._replace(past=verdict.past._replace(refused=(*past.refused, (past.size, why))), hopeless="")
    return verdict


def _ending(reports: Sequence[Report], verdict: FailureAnalysis) -> Ending | None:
    if told := [each.ending for each in reports if each.ending is not None]:
        return min(told, key=lambda each: each.outcome is not Outcome.FINISHED)
    if all(each.leaving for each in reports):
        return Ending(Outcome.STOPPED)
    if not verdict.past.size and (unlike := _unlike(reports)):
        return Ending(Outcome.FAILED, next(iter(unlike.values())))
    return Ending(Outcome.FAILED, verdict.hopeless) if verdict.hopeless else None


def _unlike(reports: Sequence[Report]) -> dict[str, str]:
    senior = _senior(reports)
    return {
        each.machine.member: f"{each.machine} has {each.settings}, and {senior.machine} has {senior.settings}: give "
        "all machines the same flags"
        for each in reports
        if each.settings != senior.settings
    }


def _departures(reports: Sequence[Report], verdict: FailureAnalysis) -> dict[str, str]:
    broken = {
        each.member: f"its ranks fail at each start, whichever it runs. Last, rank {each.rank} {each.reason}"
        for each in verdict.broken
    }
    broken |= {each.machine.member: each.broken for each in reports if each.broken}
    foreign = {e.machine.member: why for e in reports if (why := identity.refusal(verdict.past.identity, e.line))}
    if any(each.holds_lease for each in reports):  # in an outage the job trains on, and needs its replacements
        cannot = "it cannot write to the checkpoint folder"
        foreign = {e.machine.member: f"{cannot}: {e.folder_trouble}" for e in reports if e.folder_trouble} | foreign
    return {each.machine.member: "" for each in reports if each.leaving} | foreign | _unlike(reports) | broken


def _complete(draft: Plan, reports: Sequence[Report], fallback: Fallback) -> Plan | None:
    """Upload the rest of a savepoint whose lost parts the folder has. There is one attempt."""
    latest, whole = savepoints_in(reports)
    stored, sources = {part for saved, part in fallback.incomplete if saved == latest}, _sources(reports, latest)
    if latest is None or whole or latest == draft.past.completed or not is_whole(latest, {*stored, *sources}):
        return None
    writers = _spread(sources, range(len(reports)), 1)
    return draft._replace(
        past=draft.past._replace(completed=latest),
        uploads=tuple((each.part, each.keepers[0]) for each in writers if each.part not in stored),
        note=f"the checkpoint of step {latest.step} has the lost parts, so the machines add theirs to it",
    )


def _fall_back(draft: Plan, reports: Sequence[Report], limits: Limits, fallback: Fallback) -> Plan:
    latest, whole = savepoints_in(reports)
    step = latest.step if latest else fallback.progress
    how = "a machine and its mirror" if latest else "all machines"
    lost = "" if step is None else f"the savepoint of step {step} was lost with {how}"
    note = lost
    if whole == latest and (uploaded := _uploaded(reports, latest)) is not None:
        step = uploaded.step
        note = f"the savepoint of step {step} was lost, since a machine has ended during its hand-over: raise --grace"
    if fallback.saved is not None and (whole is None or _age(whole) < _age(fallback.saved)):
        parts = _spread(dict.fromkeys(fallback.parts, ()), range(len(reports)), 1)
        note = note if step is not None and step > fallback.saved.step else ""
        past = draft.past._replace(entropy=fallback.entropy or draft.past.entropy)
        if past.identity is None:  # once this launch has started, a checkpoint would count its faults a second time
            past = past._replace(earlier_faults=fallback.faults)
        return draft._replace(
            action=Action.LOAD, past=past, saved=fallback.saved, parts=parts, checkpoint=fallback.name, note=note
        )
    if fallback.unread and _may_be_stale(reports):
        reason = f"the job may have gone on without these machines, and only its checkpoints can tell: {fallback.error}"
        return _end(draft, reports, Ending(Outcome.FAILED, reason))
    # A job that has begun without a checkpoint needs none now, and may have left parts of one in a hand-over.
    error = fallback.error if lost or not any(each.pause for each in reports) else ""
    if whole is None and (lost or error):
        reason = error or (
            f"{lost}, and there is no checkpoint. Give --checkpoint with a folder that has one: a job that was "
            "stopped or has failed names it in the log of its first machine. Or begin at step 0 with another --run-id"
        )
        return _end(draft, reports, Ending(Outcome.FAILED, reason))
    return _start(draft._replace(saved=whole, note=note), reports, limits)


def _start(draft: Plan, reports: Sequence[Report], limits: Limits) -> Plan:
    past, note = draft.past, draft.note
    if past.trial is not None and draft.cause is not None and len(reports) == past.machines:
        reports = [*reports[1:], reports[0]]  # each runs the ranks whose mirror it has
        note = "each rank moves to the next machine, to tell a broken machine from a bug of the script"
    else:
        past = past._replace(trial=None)
    machines = tuple(each.machine for each in reports)
    ranks, sources = parts_of(machines), _sources(reports, draft.saved)
    if list(sources) == ranks:
        ring = [tuple(dict.fromkeys((place, (place + 1) % len(ranks)))) for place in range(len(ranks))]
        parts = tuple(map(Placed, ranks, sources.values(), ring, strict=False))
    else:
        parts = _spread(sources, range(len(machines)), 2)
    past = past._replace(identity=identity.identity_of([each.line for each in reports], past.identity))
    adopts = ranks[-1].stop == limits.full and all(each.unplanned for each in reports)
    past = past._replace(entropy=past.entropy or _first_entropy(reports, ranks, adopts=adopts))
    if adopts and any(needs_restart(e.entropy, past.entropy, range(*p)) for e, p in zip(reports, ranks, strict=True)):
        adopts, note = False, "; ".join(filter(None, [note, _RESEEDED]))
    return draft._replace(
        action=Action.START,
        past=past._replace(machines=len(machines), size=ranks[-1].stop),
        machines=machines,
        parts=parts,
        note=note,
        delay=(draft.cause.delay if draft.cause else None) or 0.0,
        rendezvous_port=0 if adopts else reports[0].rendezvous_port,
        set_up=_set_up_limit(reports, limits),
        uptime=max(each.uptime for each in reports),
    )


def _first_entropy(reports: Sequence[Report], ranks: Sequence[Part], *, adopts: bool) -> Entropy:
    """The entropy of a new job. Ranks that run already keep what their launchers have drawn."""
    words = [(part.first, word_of(each.entropy, part.first)) for each, part in zip(reports, ranks, strict=True)]
    return tuple(words if adopts else words[:1]) if all(word for _, word in words) else ()


def _set_up_limit(reports: Sequence[Report], limits: Limits) -> float:
    """A new machine has cold caches, and a set-up that was overdue may only be slow."""
    times = [each.set_up for each in reports]
    usual = max(_SET_UPS * max(times), _SHORTEST_SET_UP) + limits.join_timeout * (not all(times))
    return max(usual, *(2 * each.overrun for each in reports)) if any(times) else 0.0


def _end(draft: Plan, reports: Sequence[Report], ending: Ending) -> Plan:
    latest, whole = savepoints_in(reports)
    saved = candidate_in(reports) or whole or latest
    parts = _spread(_sources(reports, saved), range(len(reports)), 1)
    return draft._replace(action=Action.END, saved=saved, parts=parts, ending=ending)


def _sources(
    reports: Sequence[Report], saved: Saved | None, without: Collection[str] = ()
) -> dict[Part, tuple[int, ...]]:
    found: dict[Part, tuple[int, ...]] = {}
    for place, report in enumerate(reports):
        for copy in report.copies if saved and report.machine.member not in without else ():
            for part in copy.parts if saved and copy.saved.number == saved.number else ():
                found[part] = (*found.get(part, ()), place)
    return dict(sorted(found.items()))


def _spread(sources: Mapping[Part, tuple[int, ...]], places: Sequence[int], copies: int) -> tuple[Placed, ...]:
    """Give each part so many keepers: those that have it, and then those that keep the fewest."""
    load, first, allowed = Counter[int](), Counter[int](), set(places)
    keepers = {}
    for part, have in sources.items():
        keepers[part] = sorted(allowed.intersection(have), key=lambda each: (first[each], each))[:copies]
        load.update(keepers[part])
        first.update(keepers[part][:1])
    for chosen in keepers.values():
        while len(chosen) < min(copies, len(places)):
            chosen.append(min((each for each in places if each not in chosen), key=load.__getitem__))
            load[chosen[-1]] += 1
    return tuple(Placed(part, sources[part], tuple(chosen)) for part, chosen in keepers.items())
