"""Finds the processes that took part in a run and have no file in its folder."""

from contextlib import suppress

from coxless.errors import CorruptStoreError
from coxless.protocol.values import parse_members, parse_record
from coxless_traces.recordings.files import RecordedLines
from coxless_traces.recordings.runs import first


def unrecorded_ranks(run: list[RecordedLines]) -> list[int]:
    """The ranks of which a decision lists a process that has no rank file."""
    files = [file for file in run if file.kind == "rank"]
    known = {(file.rank, str(first(file, "nonce"))) for file in files}
    listed: dict[str, set[tuple[int, str]]] = {}
    for line in (line for file in files for _, line in file.lines if line["t"] == "decision"):
        with suppress(ValueError, KeyError, TypeError, AttributeError, CorruptStoreError):  # a flaw tells of the line
            if (epoch := parse_record(line["record"]).epoch) not in listed:
                listed[epoch] = {(member.rank, member.nonce) for member, _ in parse_members(epoch, line["members"])}
    return sorted({rank for members in listed.values() for rank, _ in members - known})
