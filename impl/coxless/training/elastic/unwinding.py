"""The exceptions that end an entry of an elastic function."""


class Reenter(BaseException):
    """Leaves the function, which is then called again. It is no `Exception`, so the script's handlers let it pass."""


class TornSavepointError(RuntimeError):
    """The script has overwritten a part of the last savepoint, so this rank no longer holds the state."""
