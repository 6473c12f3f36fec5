"""The errors that users catch."""

import coxless.training
from coxless import errors

ALL = [value for value in vars(errors).values() if isinstance(value, type)]


def test_every_error_is_a_coxless_error_and_ends_in_error() -> None:
    for error in ALL:
        assert issubclass(error, errors.CoxlessError)
        assert error.__name__.endswith("Error")


def test_no_error_is_taken_for_a_timeout_or_a_lost_connection_of_torch() -> None:
    """Torch raises RuntimeErrors for these. So `except RuntimeError` around a store operation catches only them."""
    assert not [error for error in ALL if issubclass(error, RuntimeError)]


def test_the_earlier_names_can_still_be_caught() -> None:
    assert coxless.training.CrewFinished is errors.TrainingFinishedError
    assert coxless.training.CollectiveFailed is errors.CollectiveError
