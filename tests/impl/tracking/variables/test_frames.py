"""What the bytecode says about a caller is the same in each supported Python."""

import sys

import pytest

from coxless._internal.introspection.frames import returns_result


@pytest.mark.parametrize(
    ("body", "forwards"),
    [
        ("return ask()", True),
        ("return ask(wait=True)", True),
        ("item = ask()\n return item", True),
        ("item = ask(); return item", True),
        ("try: raise StopIteration\n except StopIteration:\n  item = ask()\n return item", True),
        ("item = ask()\n return ask", False),
        ("item = ask(); return ask", False),
        ("return [ask()]", False),
        ("return str(ask())", False),
    ],
)
def test_a_caller_forwards_a_result_only_if_it_returns_it_unchanged(body, forwards):
    answers, names = set(), {}

    def ask(wait=False):
        answers.add(returns_result(sys._getframe(1).f_code, sys._getframe(1).f_lasti))

    exec(f"def caller(ask):\n {body}", names)
    for _ in range(20):  # the interpreter specializes the call
        names["caller"](ask)
    assert answers == {forwards}
