"""The errors that users catch."""

from torch.distributed import DistError

from coxless import errors

ALL = [value for value in vars(errors).values() if isinstance(value, type)]


def test_every_error_is_a_coxless_error_and_ends_in_error() -> None:
    for error in ALL:
        assert issubclass(error, errors.CoxlessError)
        assert error.__name__.endswith("Error")


def test_every_error_is_a_runtime_error_and_none_is_one_of_torch() -> None:
    """Programs catch RuntimeError. The library tells its own errors from torch's timeouts by their classes."""
    for error in ALL:
        assert issubclass(error, RuntimeError)
        assert not issubclass(error, DistError)
