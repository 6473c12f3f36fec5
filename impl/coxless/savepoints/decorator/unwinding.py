"""The exception that ends an entry of an elastic function."""


class Reenter(BaseException):
    """Leaves the function, which is then called again. It is no `Exception`, so the script's handlers let it pass."""
