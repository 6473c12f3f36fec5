"""A command line: its flags, the variables that stand in for them, and how an error names each."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from coxless.launcher.placement import torchrun_flags
from coxless.protocol.variables import variable
from coxless.stores.address import redacted


class Said(NamedTuple):
    """A value, and the flag or variable that it is from."""

    source: str
    text: str

    def __str__(self) -> str:
        text = redacted(self.text)  # it may be the address of a store, at the wrong flag
        shown = text if re.fullmatch(r"[\w.:,=/\[\]-]{1,60}", text, re.ASCII) else repr(text[:60])
        return f"{self.source}{' ' if self.is_flag else '='}{shown}"

    @property
    def is_flag(self) -> bool:
        """Otherwise it is from a variable."""
        return self.source.startswith("--")

    def number(self, least: int = 0, most: int = 10**9, also: str = "") -> int:
        """The value as a whole number. Raises ValueError, whose text ends with `also`."""
        if not re.fullmatch("[0-9]{1,10}", self.text) or not least <= int(self.text) <= most:
            limits = f"at least {least}" if most == 10**9 else f"from {least} to {most}"
            raise ValueError(f"{self} is not allowed: give a whole number, {limits}{also}")
        return int(self.text)


class Line:
    """The flags of a command line, and the variables that stand in for them."""

    def __init__(self, flags: Mapping[str, str], environ: Mapping[str, str]) -> None:
        self.flags = flags
        self.environ = environ
        self.is_torchruns = "ranks" not in flags or any(name in flags for name in torchrun_flags.PLACING)
        self.notes: list[str] = []

    def flag(self, name: str) -> Said | None:
        """The flag, if the line has it."""
        return Said(f"--{name}", self.flags[name].strip()) if name in self.flags else None

    def variable(self, name: str) -> Said | None:
        """The variable, if it is set."""
        return Said(name, text) if (text := variable(name, self.environ)) else None

    def torchruns(self, name: str, *, unless: str = "") -> Said | None:
        """A flag of torchrun, or else its variable. The flag `unless` wins over the variable."""
        if name in self.flags or not self.is_torchruns or unless in self.flags:
            return self.flag(name)
        if name in torchrun_flags.WITHOUT_VARIABLE:
            return None
        said = self.variable(f"PET_{name.upper().replace('-', '_')}")
        return None if said and name in torchrun_flags.SWITCHES and not said.number() else said

    def either(self, name: str, ours: str) -> Said | None:
        """A flag of torchrun, or ours of the same meaning."""
        theirs, own = self.torchruns(name, unless=ours), self.flag(ours)
        if theirs and own and theirs.text != own.text:
            raise conflict(own, theirs)
        return own or theirs


def conflict(one: object, other: object) -> ValueError:
    """The error about two values that cannot both hold."""
    return ValueError(f"{one} and {other} contradict each other: leave out one of them")


def check_flags_without_meaning(line: Line) -> None:
    """Add a note for each flag of torchrun that is ignored. Raises ValueError for one that is refused."""
    for name, why in torchrun_flags.REFUSED.items():
        if (said := line.torchruns(name)) and (name, said.text) != ("redirects", "0"):
            raise ValueError(f"torchrun's {said.source} cannot be used with coxless, since {why}")
    for name in ("module", "no-python"):
        if (said := line.torchruns(name)) and not said.is_flag:
            raise ValueError(f"coxless does not read {said.source}: give --{name}")
    for name, why in torchrun_flags.IGNORED.items():
        if said := line.torchruns(name):
            line.notes.append(f"torchrun's {said.source} is ignored: {why}")
