"""The part that checks what each tracked `load_state_dict` has restored."""

from collections.abc import Callable

from coxless._internal.pytorch.private import LAST_RATES
from coxless.savepoints.inferred_state.script.restored import Restored
from coxless.savepoints.rank.parts.part import Draft, Part, Resume


class RestoredPart(Part):
    """Compares the attributes of the objects with a `state_dict` by checksums."""

    def __init__(self, restored: Restored, warn: Callable[..., None]) -> None:
        self._restored, self._warn = restored, warn

    def save(self, draft: Draft) -> None:
        """Add the checksums."""
        draft.own["checksums"] = self._restored.state_dict()

    def verify(self, resume: Resume) -> None:
        """Name what a `load_state_dict` has left out."""
        saved = resume.own.get("checksums", {})
        if resume.context.is_edited:  # the rates that a scheduler remembers follow an edit
            saved = {path: each for path, each in saved.items() if not path.endswith(LAST_RATES)}
        if not resume.resized and (lost := self._restored.check(saved, self._warn)):
            resume.context.suspect(f"load_state_dict has not restored {lost}.")

    def attach(self, resume: Resume | None) -> None:
        """Find the attributes that each `load_state_dict` restores."""
        self._restored.find()
