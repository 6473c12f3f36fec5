"""Writes the parts of a checkpoint, and commits it once all are whole."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress

import xxhash

from coxless.errors import CorruptStateError
from coxless.savepoints.checkpoints import stored_slots
from coxless.savepoints.checkpoints.bases import SlotWithBase, StoredBases
from coxless.savepoints.checkpoints.catalogue import CLAIM, RECORD, Found, cover, folder_of, key_of, ranks_of, slots_of
from coxless.savepoints.checkpoints.manifest import Manifest, Saved, Surveyed
from coxless.savepoints.checkpoints.weights import Weights, non_finite, survey
from coxless.savepoints.entropy import Entropy
from coxless.savepoints.interval import FaultHistory
from coxless.savepoints.progress import count, expect
from coxless.savepoints.slots import Base, Reader
from coxless.storage import files, rollbacks
from coxless.storage.files import Files
from coxless.storage.folder import CheckpointFolder
from coxless.storage.recognition import MANIFEST


class PartWriter:
    """Writes into one job's folder. Its methods raise OSError, ValueError or CorruptStateError."""

    def __init__(self, folder: CheckpointFolder, bases: StoredBases) -> None:
        self._folder, self._path, self._bases = folder, folder.path, bases
        self._scanned: dict[tuple[Base, str], Surveyed] = {}

    def write(
        self,
        saved: Saved,
        parts: Mapping[str, Mapping[int, Reader]],
        progress: Callable[[], None],
        copied: Callable[[], None],
        entropy: Entropy,
        faults: FaultHistory,
        first_ranks: Mapping[Base, int],
    ) -> None:
        """Write these parts, by name. copied: called when their slots are read. See `Folder.write_parts`."""
        bases = {part: self._write_bases(saved, part, slots, first_ranks, progress) for part, slots in parts.items()}
        with ExitStack() as stack:
            records, outputs = [], []
            expect(sum(slot.size for slots in parts.values() for slot in slots.values()))
            for part, slots in parts.items():
                output = stack.enter_context(Files(self._path / folder_of(saved), progress))
                for rank, name in slots_of([part]).items():
                    file = output.create(name)
                    for piece in stored_slots.pieces(slots[rank], 0, slots[rank].size):
                        count(file.write(piece))
                tensors = survey(slots, output, part.replace("/", "."), self._scanned)
                indexes = _indexes(slots, progress)
                records.append(
                    Manifest(saved, non_finite(tensors), [part], {}, tensors, indexes, entropy, bases[part], faults)
                )
                outputs.append(output)
                _verify(saved, slots)
            copied()
            for record, output in zip(records, outputs, strict=True):
                record.files.update(output.sync())
            progress()
            self._folder.check_ownership()
        for record in records:  # an error deletes nothing from here on: another machine may have seen the record
            files.put(self._path / folder_of(saved), f"{record.parts[0]}/{RECORD}", record.encoded())

    def _write_bases(
        self,
        saved: Saved,
        part: str,
        slots: Mapping[int, Reader],
        first_ranks: Mapping[Base, int],
        progress: Callable[[], None],
    ) -> dict[str, int]:
        """Returns their sizes. A base that a lower rank has too is left to its part, which the checkpoint needs too."""
        first = min(slots)
        own = {
            each.base.key: each for each in slots.values() if each.base and first_ranks.get(each.base, first) >= first
        }
        for key in own:
            files.put(self._path / folder_of(saved), part + CLAIM + key, b"\n")
        return {key: self._bases.ensure(key, slot, progress) for key, slot in own.items()}

    def commit(self, found: Found, held: Mapping[int, Reader], progress: Callable[[], None]) -> Manifest | None:
        """Write the weights and the manifest, if all parts are whole. held: slots that need not be read back."""
        step, saved = found.step, found.saved
        records = step.records(found.parts) if cover(found.parts, saved.ranks) else {}
        if not (parts := cover(records, saved.ranks)):
            return None
        tensors = [tensor for part in parts for tensor in records[part].tensors]
        checksums = {name: each for part in parts for name, each in records[part].files.items()}
        bases = {key: size for part in parts for key, size in records[part].bases.items()}
        counts, found.home, replaced = non_finite(tensors), "", set()
        for other in step.found.values():
            if other.manifest and not other.home:
                is_kept = other.name in rollbacks.latest(rollbacks.read(self._path)).kept
                if is_kept or other.order > found.order or other.manifest.non_finite < counts:
                    found.home = f"{key_of(saved)}/"
                else:
                    replaced = set(other.manifest.weights)
        with Files(step.path, progress, shared=True) as output:
            slots = {}
            for rank, name in slots_of(parts).items():
                progress()
                slots[rank] = held.get(rank) or SlotWithBase(
                    step.path / name, checksums[name].size, saved.number, self._bases
                )
            if _indexes(slots, progress) != [each for part in parts for each in records[part].indexes]:
                raise ValueError("the index of a slot does not match its checksum")
            if any(each.base and each.base.key not in bases for each in slots.values()):
                raise ValueError("it is incomplete, since no machine has written its frozen weights")
            weights = Weights(slots, tensors, held.keys(), output, self._bases)
            weights.write(found.home, key_of(saved), ranks_of(parts[0]))
            _verify(saved, held)
            self._folder.check_ownership()
            written = output.sync()
        for key, reason in weights.left_out.items():
            self._folder.warn(f"the weights in the checkpoints lack {key!r}: {reason}. Resuming works")
        self._folder.check_ownership()
        entropy = max(records[part].entropy for part in parts)
        faults = max(records[part].faults for part in parts)  # a new machine has seen fewer
        found.manifest = Manifest(saved, counts, parts, checksums | written, [], [], entropy, bases, faults)
        files.put(step.path, found.home + MANIFEST, found.manifest.encoded())
        step.sizes.update({name: each.size for name, each in written.items()})
        for name in replaced - written.keys():
            with suppress(OSError):
                files.remove(step.path / name)
        return found.manifest


def _indexes(slots: Mapping[int, Reader], progress: Callable[[], None]) -> list[str]:
    hashes = []
    for slot in slots.values():
        progress()
        hashes.append(xxhash.xxh3_64_hexdigest(slot.index.encoded()))
    return hashes


def _verify(saved: Saved, slots: Mapping[int, Reader]) -> None:
    """A slot that was reused meanwhile would be a torn state with valid checksums."""
    for slot in slots.values():
        if slot.number != saved.number:
            raise CorruptStateError(f"a slot holds {slot.number}, not savepoint {saved.number}")
        slot.verify()
