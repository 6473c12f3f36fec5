"""Jobs on threads whose ranks die at a chosen place, and are back in the very next iteration or never."""

from functools import partial

import torch

from tests.impl.training.ranks import Crew, Harbour, Killed, together


def job(store, size, script, *, returns=True):
    """Runs `script(crew)` on each rank, and returns the results of those that live. Raises their first error."""
    harbour = Harbour(store, size)

    def rank(number):
        crew = Crew(harbour, number)
        try:
            return script(crew)
        except Killed:
            if not returns:
                raise
            with harbour.lock:  # so no iteration is decided between its death and its return
                harbour.dead.add(crew.member)
                crew = Crew(harbour, number, 2)
            return script(crew)
        finally:
            harbour.kill(crew.member)

    results = together([partial(rank, number) for number in range(size)])
    for result in results:
        if isinstance(result, Exception):
            raise result
    assert any(member.number == 2 for member in harbour.dead) or returns is False, "no rank has died"
    return [result for result in results if not isinstance(result, Killed)]


def dies(crew, rank, *, when=True):
    """Ends the first process of this rank."""
    if when and crew.member[:2] == (rank, 1):
        raise Killed


def loop(trainer, total, body):
    trainer.local("body")  # it counts the attempts, to inject faults
    for step in trainer.steps(total):
        body(step)


def assert_close(results, expected):
    assert results
    for result in results:
        torch.testing.assert_close(result, expected, rtol=1e-4, atol=1e-5)
