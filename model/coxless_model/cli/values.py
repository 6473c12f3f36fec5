"""The types of the values that several commands take."""

import math
from collections.abc import Iterable
from typing import Any

import click

from coxless_model.runs import names
from coxless_model.runs.configuration import MOST

POSITIVE = click.IntRange(1, MOST)
COUNT = click.IntRange(0, MOST)


class Name(click.Choice):  # type: ignore[type-arg]  # generic only from click 8.2 on
    """A choice that takes `Store-Loss` for `store_loss`, and suggests names in place of an unknown one."""

    def __init__(self, kind: str, choices: Iterable[str]) -> None:
        super().__init__(tuple(choices))
        self._kind = kind

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            return names.named(value, self.choices, self._kind)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Real(click.FloatRange):
    """A range without NaN, which passes every comparison with a bound."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail(f"{value!r} is not a number.", param, ctx)
        return number
