"""The marker of errors that no restart can mend."""


class RefusalError(Exception):
    """The base class of errors that a restart would only repeat. `coxless run` does not restart a rank after one."""
