"""Maps the ids of the models' properties, such as S1, to readable names. Files and options use only the ids."""

from collections.abc import Mapping

_OF_PROTOCOLS = {
    "S1": "agreement",
    "S2": "sequence",
    "S3": "barrier",
    "S4": "membership",
    "S5": "no-going-back",
    "S6": "one-process",
    "S7": "model-state",
    "S8": "commit",
    "S9": "last-holder",
    "L1": "progress",
    "L2": "admission",
    "L3": "clean-up",
    "L4": "cut-link",
}
_OF_OTHER_MODELS = {
    "P1": "resume",
    "P2": "no-torn-read",
    "P3": "no-overwrite",
    "P4": "newer-state",
    "P5": "no-wasted-round",
    "P6": "final-savepoint",
    "M1": "newest-resume",
    "M2": "two-copies",
    "M3": "no-fresh-start",
    "M4": "survival",
    "M5": "one-boundary",
    "M6": "no-torn-copy",
    "M7": "fallback",
    "M8": "memory-bound",
    "M9": "last-state",
    "M10": "deadline",
    "M11": "no-old-memory",
    "M12": "evidence",
    "F1": "one-committer",
    "F2": "one-writer",
    "F3": "one-term",
    "F4": "availability",
    "T1": "exactly-once",
    "T2": "honest-exit",
    "T3": "whole-collective",
    "T4": "no-lost-state",
    "T5": "same-result",
    "H1": "host-decision",
    "H2": "host-commit",
    "H3": "host-state",
    "H4": "host-rejoin",
    "G1": "one-group",
    "G2": "same-update",
    "G3": "one-anchor",
    "G4": "dead-anchor",
}
INVARIANTS: Mapping[str, str] = _OF_PROTOCOLS | _OF_OTHER_MODELS
GOALS: Mapping[str, str] = {"L1": "progress", "L2": "rejoin"}
"""The names of the liveness goals. An invariant with the same id is the part that one state can violate."""
