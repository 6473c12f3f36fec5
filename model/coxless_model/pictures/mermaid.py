"""A scene as a sequence diagram of Mermaid, which GitHub and many editors draw."""

import re
from collections.abc import Iterator

from coxless_model.pictures.scene import Scene, Step


def mermaid(scene: Scene) -> str:
    """The text of the diagram."""
    return "\n".join(("sequenceDiagram", *(f"    {each}" for each in _lines(scene)), ""))


def _lines(scene: Scene) -> Iterator[str]:
    yield f"title {_safe(scene.title)}"
    for lane, name in enumerate(scene.lanes):
        yield f"participant p{lane} as {name}"
    everybody = f"p0,p{len(scene.lanes) - 1}"
    if scene.missing:
        yield f"Note over {everybody}: {_safe(scene.missing)}"
    for number, step in enumerate(scene.steps, start=1):
        if fold := scene.fold_of(number):
            yield from [f"Note over {everybody}: {_safe(fold.words)}"] * (number == fold.first)
            continue
        if number - 1 == scene.loop:
            yield "loop again and again"
        yield from _step(number, step, scene.store)
        yield from (f"p{one}--xp{other}: the link is cut" for one, other in scene.cuts_after(number))
        for lane, held in enumerate(step.holds if scene.is_turning_point(number) else ()):
            if held:
                yield f"Note over p{lane}: {'<br/>'.join(map(_safe, held))}"
        if scene.cause is not None and scene.cause.step == number:
            yield f"Note over {everybody}: {_safe(scene.cause.what)}<br/>{_safe(scene.cause.instead)}"
        if scene.broken is not None and scene.broken.after == number:
            yield f"Note over {everybody}: {_safe(scene.broken.words())}"
    if scene.loop is not None:
        yield "end"


def _step(number: int, step: Step, store: int) -> Iterator[str]:
    """A cross at the end of an arrow says that the message is lost."""
    own, said = f"p{step.lane}", _safe(f"{number}. {step.said}")
    if step.sent:
        yield f"{own}{'->>' if step.arrives else '-x'}p{store}: {said}"
    if step.answered:
        reply = _safe(step.reply if step.sent else f"{number}. {step.reply}")
        yield f"p{store}{'-->>' if step.returns else '--x'}{own}: {reply}"
    silent = step.reply if step.sent and not step.answered else ""
    notes = (
        said if not step.sent and not step.answered else "",
        _safe(silent),
        _safe(step.fault),
        *map(_safe, step.news),
    )
    if any(notes):
        yield f"Note over {own}: {'<br/>'.join(filter(None, notes))}"


def _safe(words: str) -> str:
    """The text on one line, with a code for each character that Mermaid reads as syntax, HTML or a formula."""
    return re.sub(r"[#;<>&%$`]", lambda found: f"#{ord(found[0])};", " ".join(words.split()))
