"""The findings of the present start, for a launcher's log, its metrics and `coxless status`."""

import json
import logging
from collections.abc import Callable, Sequence
from typing import Any

from coxless.events import happened
from coxless.metrics.catalogue import STRAGGLER_COST
from coxless.metrics.counts import COUNTS
from coxless.protocol.text import printable
from coxless.savepoints.vitals import Finding, HostOf, Kind

logger = logging.getLogger(__name__)

ADVICE = {
    Kind.HUNG: "If this is long work, such as an evaluation, nothing is wrong. Only the timeout of the collectives "
    "(--collective-timeout) or --stall-timeout restarts the ranks.",
    Kind.STRAGGLER: "Look at that host for other jobs, a hot GPU, a slow disk, or work that only this rank does.",
    Kind.DRIFT: "Look for a faulty device, or for an update that only some ranks make. For local SGD, call the DDP "
    "under no_sync(). The last checkpoint before this step is kept. Replace a faulty machine, and go back to that "
    "checkpoint with --resume-from.",
}
_OVER = {
    Kind.HUNG: "the stall is over",
    Kind.STRAGGLER: "the ranks keep pace again",
    Kind.DRIFT: "the replicas are equal again",
}
_INNER, _OUTER = 20, 10
"""So many frames of a deep stack are shown."""
_TEXT, _FRAME, _RANKS = 2000, 400, 256
"""Limits in bytes of JSON, and in ranks. A published text has at most 64 KiB."""


def stack_lines(stack: Sequence[str]) -> list[str]:
    """A stack with its heading; nothing if it is not known."""
    return ["Its stack (most recent call first):", *(f"  {each}" for each in stack)] if stack else []


class Board:
    """Each launcher logs all findings, since its log may be the only one that is read. The caller holds a lock."""

    def __init__(self, labels: range, record: Callable[[Finding], None] = lambda finding: None) -> None:
        """labels: the ranks of this machine in the metrics. record: gets each finding that is logged."""
        self._labels, self._record = labels, record
        self._findings: dict[tuple[int, Kind], Finding] = {}
        self._logged: dict[tuple[int, Kind], Finding] = {}
        self.first_drift = ""
        """It outlives its start, for the job's last lines."""
        self.drifted_at: int | None = None
        """The step of the first drift. The last checkpoint before it is not pruned."""

    def get(self, author: int, kind: Kind) -> Finding | None:
        """What the machine at this place has posted last."""
        return self._findings.get((author, kind))

    def shown(self, author: int) -> list[Finding]:
        """The findings of one machine, cut to a size that the store takes."""
        return [_abridged(finding) for kind in Kind if (finding := self.get(author, kind))]

    def post(self, author: int, kind: Kind, finding: Finding | None, host_of: HostOf, here: range) -> None:
        """Replace a finding. It is logged if it has a new suspect, or has become twice as bad."""
        key = author, kind
        if kind is Kind.STRAGGLER:
            for label, rank in zip(self._labels, here, strict=False):
                cost = finding.seconds / finding.step_time if finding and rank in finding.ranks else 0.0
                COUNTS.tell(STRAGGLER_COST, label, cost)
        if finding is None:
            if self._findings.pop(key, None) is not None:
                del self._logged[key]
                logger.warning("%s", _OVER[kind])
            return
        self._findings[key], logged = finding, self._logged.get(key)
        if logged is None or not set(finding.ranks) <= set(logged.ranks) or finding.seconds > 2 * logged.seconds:
            self._logged[key] = finding
            self._record(_abridged(finding))
            _log(_abridged(finding), host_of(finding.ranks[0]), with_stack=not logged or logged.stack != finding.stack)
        if kind is Kind.DRIFT:
            self.first_drift = self.first_drift or printable(finding.text)
            self.drifted_at = min(finding.position, self.drifted_at or finding.position)

    def clear(self) -> None:
        """The start is over."""
        for label in self._labels if self.get(0, Kind.STRAGGLER) else ():
            COUNTS.tell(STRAGGLER_COST, label, 0.0)
        self._findings, self._logged = {}, {}


def _log(finding: Finding, host: str, *, with_stack: bool) -> None:
    text, seconds = f"{printable(finding.text)}. {ADVICE[finding.kind]}", round(finding.seconds, 6)
    details: dict[str, Any] = {"suspect": finding.ranks[0], "host": host, "position": finding.position}
    match finding.kind:
        case Kind.HUNG:
            happened("rank_stalled", logger, logging.WARNING, "%s", text, seconds=seconds, **details)
        case Kind.STRAGGLER:
            step = round(finding.step_time, 6)
            happened("straggler", logger, logging.WARNING, "%s", text, seconds=seconds, step=step, **details)
        case Kind.DRIFT:
            happened("replicas_differ", logger, logging.WARNING, "%s", text, **details)
    for line in stack_lines(finding.stack) if with_stack else ():
        logger.warning("%s", printable(line))


def _abridged(finding: Finding) -> Finding:
    stack = finding.stack
    if (hidden := len(stack) - _INNER - _OUTER) > 1:
        stack = (*stack[:_INNER], f"... {hidden} more frames", *stack[-_OUTER:])
    frames = tuple(_clipped(each, _FRAME) for each in stack)
    return finding._replace(ranks=finding.ranks[:_RANKS], text=_clipped(finding.text, _TEXT), stack=frames)


def _clipped(text: str, size: int) -> str:
    while len(json.dumps(text)) > size:
        kept = len(text) // 3
        text = f"{text[:kept]}...{text[-kept:]}"
    return text
