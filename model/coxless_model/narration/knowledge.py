"""What a process knows, in words. A picture says after each step what is new."""

from typing import Any

from coxless_model.narration.words import member, ranks
from coxless_model.spec.naive import Process as NaiveProcess
from coxless_model.spec.process import Process
from coxless_model.spec.values import names

ENDS = "ends"


def known(process: Any) -> tuple[str, ...]:
    """Everything that a process knows. It is made of short sentences without their subject."""
    return _naive(process) if isinstance(process, NaiveProcess) else _hardened(process)


def _hardened(p: Process) -> tuple[str, ...]:
    if p.at == "stopped":
        return (ENDS,)
    if p.at == "left":
        return ("has left",)
    if p.record is None:
        return ("ends: the run is over",) if p.at == "done" else ()
    found = []
    if p.member:
        found.append(f"is in iteration {p.k}, with {ranks(names(p.members or ()))}")
    elif p.k == 0:
        found.append("wants to start the job")
    else:
        found.append(f"wants to join, at iteration {p.k}")
    if p.suspected:
        found.append(f"takes {ranks(p.suspected)} for dead")
    if p.rival is not None:
        found.append(f"sees a newer process: {member(p.rival)}")
    return tuple(found)


def _naive(p: NaiveProcess) -> tuple[str, ...]:
    match p.at:
        case "down" | "restart_handling":
            return ()
        case "compete" | "check":
            return ("thinks that all have arrived",)
        case "increment" | "record" | "clear_ready" | "signal_ready" | "clean_arrived" | "clean_consensus":
            return ("thinks that it has won",)
        case "await_ready" | "read_ready":
            return ("thinks that another has won",)
        case _:
            return (f"is in iteration {p.iteration}",)
