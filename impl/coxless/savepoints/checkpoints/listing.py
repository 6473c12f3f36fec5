"""Describes the checkpoints of a folder. It only reads, so a job may be using the folder."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

import xxhash

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints.bases import FROZEN, StoredBases
from coxless.savepoints.checkpoints.catalogue import Found, Step, cover, key_of, step_of
from coxless.savepoints.entropy import Entropy
from coxless.storage import files, rollbacks
from coxless.storage.files import Place
from coxless.storage.listing import Entry, time_of
from coxless.storage.ownership import read_owner
from coxless.storage.recognition import MANIFEST, STEP


def entries(folder: Place, *, verify: bool) -> list[Entry]:
    """The checkpoints, the oldest first. verify: compare checksums, not only sizes. Raises OSError, CheckpointError."""
    state, listed, has_newest = rollbacks.latest(rollbacks.read(folder)), [], False
    of_base = cache(partial(damage_of_base, StoredBases(folder)))
    for step in steps_in(folder):
        if step.error is not None:
            listed.append(Entry(step.step, step.path.name, None, sum(step.sizes.values()), f"unreadable: {step.error}"))
            has_newest = True  # a job resumes no earlier one
        if step.damage and not step.found:
            listed.append(Entry(step.step, step.path.name, None, sum(step.sizes.values()), f"damaged: {step.damage}"))
        for found in sorted(step.found.values(), key=lambda each: each.order, reverse=True):
            verdict, resumable = integrity(found, of_base, verify=verify)
            notes = (
                ["set aside"]
                if found.name in state.set_aside
                else ["kept"] * (found.name in state.kept or step.is_permanent)
            )
            if resumable and not has_newest and found.name not in state.set_aside:
                has_newest, notes = True, ["resumes next", *notes]
            if found.manifest and found.manifest.non_finite.nans:
                notes.append("NaN weights")
            if found.manifest and found.manifest.bases:
                notes.append(f"needs {sum(found.manifest.bases.values()) / 2**20:.0f} MiB in {FROZEN}/")
            names = found.manifest.files if found.manifest else [n for n in step.sizes if key_of(found.saved) in n]
            size = sum(step.sizes.get(name, 0) for name in names)
            time = time_of(found.location / MANIFEST) if found.manifest else None
            listed.append(Entry(step.step, found.name, time, size, verdict, tuple(notes)))
    return listed[::-1]


def stored_entropy(folder: Place) -> Entropy:
    """The entropy of the newest checkpoint that has one, as far as the folder can be read."""
    with suppress(OSError, CheckpointError):
        manifests = (found.manifest for step in steps_in(folder) for found in step.checked().found.values())
        return next((each.entropy for each in manifests if each and each.entropy), ())
    return ()


def steps_in(folder: Place) -> Iterator[Step]:
    """The steps that have a folder, the newest first."""
    names, damaged = sorted(filter(STEP.fullmatch, files.names_in(folder)), key=step_of, reverse=True), set()
    with suppress(FileNotFoundError):
        damaged = set(read_owner(folder).damaged)
    return (Step(folder, name, damaged) for name in names)


def damage_of_base(bases: StoredBases, key: str) -> str | None:
    """What is wrong with the bytes of a base, if anything."""
    try:
        bases.verify(key)
    except (ValueError, FileNotFoundError) as error:  # a running job may have pruned it
        return str(error)
    return None


def integrity(found: Found, damage_of_base: Callable[[str], str | None], *, verify: bool) -> tuple[str, bool]:
    """The verdict, and whether a job can resume the checkpoint."""
    step, manifest = found.step, found.manifest
    if manifest is None:
        if cover(step.records(found.parts), found.saved.ranks):
            if step.damage and MANIFEST in step.sizes:
                return f"resumable, but {step.damage}", True
            return "uncommitted: all parts are there", True
        damage = found.damage or step.damage or found.flaw
        return f"damaged: {damage}" if damage else "incomplete", False
    if verify and (damage := next(filter(None, map(damage_of_base, manifest.bases)), None)):
        return f"damaged: {damage}", False
    for name, expected in sorted(manifest.files.items(), key=lambda each: not each[0].endswith(".slot")):
        if step.size_of(name, expected.size) != expected.size or (
            verify and _hash_of(step.path / name) != expected.xxh3_64
        ):
            if name in manifest.weights:
                return f"resumable, but {name} is missing or damaged", True
            return f"damaged: {name} does not match its checksum", False
    return "ok" if verify else "sizes ok", True


def _hash_of(path: Place) -> str:
    digest = xxhash.xxh3_64()
    with suppress(FileNotFoundError), path.open("rb") if isinstance(path, Path) else path.reading() as file:
        while piece := file.read(files.PIECE_BYTES):
            digest.update(piece)
    return digest.hexdigest()
