"""After a fault, each step sees the progress bars of tqdm and rich where they are without it."""

import io

import pytest
from rich.console import Console
from rich.progress import Progress
from tqdm.auto import tqdm

from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, fail_once, untracked
from tests.impl.savepoints.rank.tracked.shapes import parts, update


def bar(items=None, **options):
    return tqdm(items, file=io.StringIO(), mininterval=0, miniters=1, bar_format="{n}/{total}", **options)


def around_the_loops(state, loader, step):
    for epoch in (outer := bar(state.range(1, 4), initial=1, total=4)):
        for number, batch in (inner := bar(enumerate(loader), total=len(loader))):
            step(batch, epoch, number, f"{outer} {inner}")


def around_a_generator(state, loader, step):
    for epoch in state.range(3):
        for number, batch in enumerate(inner := bar((each for each in loader), total=len(loader))):
            step(batch, epoch, number, str(inner))


def by_hand(state, loader, step):
    whole = bar(range(99))
    for epoch in state.range(3):
        with bar(total=99) as inner:
            for number, batch in enumerate(loader):
                step(batch, epoch, number, f"{whole} {inner}")
                whole.update(2)
                inner.update(number + 1 - inner.n)


def tasks_of_rich(state, loader, step):
    progress = Progress(console=Console(file=io.StringIO()), auto_refresh=False)
    whole = progress.add_task("all")
    for epoch in progress.track(state.range(3)):
        inner = progress.add_task("epoch")
        for number, batch in enumerate(loader):
            step(batch, epoch, number, str([progress.tasks[each].completed for each in (0, 1, -1)]))
            progress.advance(whole)
            progress.advance(inner)


@pytest.mark.slow
@pytest.mark.long_after_first
@pytest.mark.usefixtures("warned")
@pytest.mark.parametrize("loops", [tasks_of_rich, around_the_loops, around_a_generator, by_hand])
def test_a_resumed_bar_is_where_it_was(loops, monkeypatch, caplog):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)

    def script(track, fault):
        def step(batch, epoch, number, text):
            fault(epoch, number)
            seen.append(text)
            update(model, optimizer, batch)

        (model, optimizer, loader), seen = parts(4), []
        loops(track(model, optimizer, loader), loader, step)
        return seen

    assert disturbed(script, fault=lambda *here: here == (2, 2) and fail_once(*here)) == script(untracked, calm)
    assert "a fault at" in caplog.text
