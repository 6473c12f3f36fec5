"""The category of the warnings that end a job, unless it has `--allow-inexact`."""


class Inexact(str):
    """The format of a warning that a resume gives other results than a run without faults, or would after a fault.

    Warn as soon as that is known, and before the next savepoint: the job then ends with the last one that is right.
    """

    __slots__ = ()
