"""What there is to draw of one step."""

from typing import NamedTuple


class Step(NamedTuple):
    """One step of the trace."""

    lane: int
    """Whose step it is."""
    said: str
    """The store operation, or what happened to the process."""
    reply: str = ""
    sent: bool = False
    """An arrow goes to the store."""
    arrives: bool = True
    """False: the operation is lost on its way."""
    answered: bool = False
    """An arrow comes back."""
    returns: bool = True
    """False: the reply is lost on its way."""
    fault: str = ""
    """What goes wrong in this step, besides."""
    news: tuple[str, ...] = ()
    """What the process knows from now on."""
    ends: bool = False
    """The process ends, or the store loses its data."""
    begins: bool = False
    usual: bool = False
    """It has no arrow, and is no fault either."""
    starts: tuple[int, ...] = ()
    """Other lanes, on which a process begins."""
