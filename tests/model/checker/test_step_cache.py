"""The cache finds a result exactly where the function would return it."""

import random

import pytest

from coxless_model.checker.step_cache import CacheNode, ReadMasks

WIDTH = 3
PIECES = 6


class Pure:
    """A function that reads some components of a code. Which one is next depends on what it has read."""

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def __call__(self, code: int) -> tuple[str, ReadMasks]:
        seen: tuple[int, ...] = ()
        read_masks: list[int] = []
        left = list(range(PIECES))
        while left and (choice := random.Random(f"{self.seed} {seen}")).random() < 0.8:
            component = left.pop(choice.randrange(len(left)))
            read_masks.append(7 << WIDTH * component)
            seen += (code >> WIDTH * component & 7,)
        return str(seen), tuple(read_masks)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_an_answer_is_found_exactly_where_the_function_would_give_it(seed: int) -> None:
    function, root, chance = Pure(seed), CacheNode(), random.Random(seed)
    asked: set[str] = set()
    for _ in range(1500):
        code = sum(chance.choice((0, 0, 1, 2)) << WIDTH * component for component in range(PIECES))
        answer, read_masks = function(code)
        found = root.find(code)
        assert found == (answer if answer in asked else None)
        if found is None:
            root.add(code, read_masks, answer)
            asked.add(answer)
    assert sorted(root.answers()) == sorted(asked)


def test_who_looks_no_further_is_asked_once() -> None:
    """An example is a fault whose budget is spent."""
    root = CacheNode()
    root.add(0b111_1, (0b000_1, 0b111_0), "it happens")
    root.add(0b101_0, (0b000_1,), "spent")
    root.add(0b011_1, (0b000_1, 0b111_0), "it happens elsewhere")
    assert {root.find(code << 1) for code in range(8)} == {"spent"}
    assert [root.find(code << 1 | 1) for code in (7, 3, 0)] == ["it happens", "it happens elsewhere", None]


def test_what_looks_at_something_else_though_it_saw_the_same_is_no_function() -> None:
    root = CacheNode()
    root.add(0b01, (0b01,), "one")
    with pytest.raises(RuntimeError, match="not in the state"):
        root.add(0b00, (0b10,), "another")
