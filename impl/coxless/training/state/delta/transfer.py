"""The delta transfer itself: compares checksums, and sends each receiver the pieces of the state that differ.

A receiver hashes its tensors before it joins the crew. The sources hash theirs each time, because a write through
`.data` leaves no trace. Hashing happens on the host, so a model on a GPU passes through it piece by piece. The pieces
that differ go to that receiver alone, by all-to-all; with NCCL, or many receivers, they are broadcast. Each is verified
in a staging buffer, and then copied into place.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from coxless._internal.trees import pieces
from coxless._internal.trees.pieces import checksum
from coxless.errors import CollectiveError, StateTransferError
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.delta import base as bases
from coxless.training.state.delta import schedule
from coxless.training.state.delta.base import Assembly, Base
from coxless.training.state.delta.manifest import Manifest, Path, announcement, read, tensors_by_path
from coxless.training.state.delta.memory import Reserve
from coxless.training.state.delta.schedule import EVERYBODY, Message
from coxless.training.state.delta.wire import BUFFERS, Wire
from coxless.training.state.pace import LARGEST_QUANTUM, Pace, first_quantum
from coxless.training.state.progress import COMPARING, SENDING, Parties, Progress
from coxless.training.state.transfer import broadcast_header, refuse_state


class UnsendableStateError(CollectiveError):
    """Raised on the first sender if it cannot serialize its state. The other ranks were told the reason."""


class UnreceivedStateError(StateTransferError):
    """Raised on a receiver that could not store what arrived, as `__cause__` explains. The process group is intact."""


def synchronize(
    group: EpochGroup,
    give: Callable[[], object],
    *,
    sources: Sequence[int],
    receivers: Sequence[int],
    base: Base | None = None,
    replicated: Callable[[Path], bool] = lambda path: True,
    device: torch.device | str = "cpu",
    home: torch.device | None = None,
    ranks: Sequence[int] | None = None,
) -> Any:
    """Sends each receiver the tensor chunks of a state dict that differ from its own. All participants call it.

    The first source and the first receiver log the progress of a transfer that is long or large.

    Args:
        group: The participants' process group.
        give: Returns the state dict to send. Called only on sources.
        sources: The senders' group indices. The first one's state is sent, and the others help with a large one.
        receivers: The receivers' group indices.
        base: The tensors that this receiver has already.
        replicated: Says by its path in the state dict whether a tensor is equal on all sources, so any may send it.
        device: The device on which the backend takes tensors.
        home: The device for new tensors, by default `device`. Those on the CPU at the sender stay on the CPU.
        ranks: The global rank for each group index, for the log.

    Returns:
        The state dict on a receiver, and None on other ranks. It may reuse the tensors that `base` marks as writable.

    Raises:
        CollectiveError: A collective has failed.
        UnsendableStateError: On the first sender, if it cannot make or serialize its state dict.
        StateTransferError: On all other ranks in that case.
        UnreceivedStateError: On a receiver that got damaged data, or could not store the data.
        CorruptStateError: The first sender's description of the state is malformed.
    """
    manifest, tensors = _announce(group, give, sources[0], replicated, device)
    if manifest.nbytes > bases.STAGED_BYTES and len(sources) > 1:
        sources, own = _recruit(group, give, manifest, sources[: schedule.MOST_SOURCES], device)
        tensors = tensors or own
    else:
        sources = sources[:1]
    receiver = Assembly(manifest, base or Base(), home or device) if group.index in receivers else None
    messages = _messages(group, manifest, tensors, receiver, Parties(sources, receivers, ranks), device)
    room = min(LARGEST_QUANTUM, manifest.nbytes)
    wire = Wire(group, device, room, Reserve() if receiver is None else receiver.reserve([room] * BUFFERS))
    senders, served = {each.source for each in messages}, {each.receiver for each in messages}
    lacking = [each for each in receivers if {each, EVERYBODY} & served]
    parties = Parties([each for each in sources if each in senders], lacking, ranks)
    progress = Progress(SENDING, sum(each.nbytes for each in messages), parties, group.index)
    pace = Pace(group, device, progress, manifest.quantum, lambda: receiver is not None and receiver.failure is None)
    wire.carry(messages, tensors, (lambda *_: None) if receiver is None else receiver.deliver, pace)
    try:
        return None if receiver is None else receiver.tree()
    except Exception as error:
        raise UnreceivedStateError(f"{type(error).__name__}: {error}") from error


def _announce(
    group: EpochGroup,
    give: Callable[[], object],
    source: int,
    replicated: Callable[[Path], bool],
    device: torch.device | str,
) -> tuple[Manifest, Mapping[int, Tensor]]:
    text, tensors = b"", list[Tensor]()
    if group.index == source:
        try:
            text, tensors = announcement(give(), replicated, first_quantum(group.timeout))
        except Exception as error:  # noqa: BLE001  (the user's state_dict may raise anything)
            reason = f"{type(error).__name__}: {error}"
            with suppress(CollectiveError):
                refuse_state(group, reason, source, device=device)
            group.close()
            raise UnsendableStateError(reason) from None
    return read(broadcast_header(group, text, source, device)), dict(enumerate(tensors))


def _recruit(
    group: EpochGroup,
    give: Callable[[], object],
    manifest: Manifest,
    sources: Sequence[int],
    device: torch.device | str,
) -> tuple[list[int], Mapping[int, Tensor]]:
    """Agrees with all ranks on which `sources` can share the sending of the state that `manifest` describes.

    The first source always can. Another can if its state dict, from `give`, has every tensor that the manifest marks as
    replicated, with the same dtype and shape.

    Returns:
        The group indices of those sources, and this rank's replicated tensors by their index in the manifest. That
        mapping is empty unless this rank is one of `sources[1:]`.
    """
    tensors: dict[int, Tensor] = {}
    able = group.index == sources[0]
    if group.index in sources[1:]:
        with suppress(Exception):  # the first source can do without this rank's help
            own = tensors_by_path(give())
            tensors = {at: own[entry.path] for at, entry in manifest.sent().items() if entry.replicated}
            able = all(manifest.entries[at].fits(tensor) for at, tensor in tensors.items())
    (said,) = _sum(group, [[able and group.index == source for source in sources]], device)
    return [source for source, is_able in zip(sources, said, strict=True) if is_able], tensors


def _messages(
    group: EpochGroup,
    manifest: Manifest,
    tensors: Mapping[int, Tensor],
    receiver: Assembly | None,
    parties: Parties,
    device: torch.device | str,
) -> list[Message]:
    """Compares the senders' and receivers' checksums of all tensor chunks, and returns messages for those that differ.

    All ranks call it, and get the same list. `tensors` has a sender's tensors by their index in the manifest.
    `receiver` is None on a rank that receives nothing. `parties` has the senders' and receivers' group indices.
    """
    everything = list(manifest.pieces()) if parties.receivers else []
    is_replicated = [entry.replicated for entry in manifest.entries]
    messages, done, progress = list[Message](), 0, Progress(COMPARING, manifest.nbytes, parties, group.index)
    for run in schedule.batches((piece.nbytes for piece in everything), schedule.WINDOW_BYTES):
        window = everything[run]
        dealt = schedule.deal(window, parties.sources, is_replicated)
        mine = zip(window, dealt, strict=True)
        sums = [checksum(tensors[p.tensor][p.place]) if by == group.index else 0 for p, by in mine]
        held = None if receiver is None else list(map(receiver.own_checksum, window))
        sums, wanted = _compare(group, sums, held, parties.receivers, device)
        messages += schedule.messages(window, dealt, sums, wanted, pieces.PIECE_BYTES)
        group.progressed()
        progress.note(done := done + sum(piece.nbytes for piece in window))
    return messages


def _compare(
    group: EpochGroup,
    sums: Sequence[int],
    held: Sequence[int] | None,
    receivers: Sequence[int],
    device: torch.device | str,
) -> tuple[list[int], list[list[int]]]:
    """Exchanges the checksums of some tensor chunks among all ranks, to find which receiver lacks which chunk.

    Args:
        group: The participants' process group.
        sums: For each chunk its checksum if this rank sends it, or else 0.
        held: For each chunk the checksum of this receiver's own data; None on a rank that receives nothing.
        receivers: The receivers' group indices.
        device: The device on which the backend takes tensors.

    Returns:
        Two lists with an item for each chunk: the sender's checksum, and the group indices of the receivers that lack
        the chunk. These are `[EVERYBODY]` if it has to be broadcast.
    """
    nothing = [0] * len(sums)
    if len(receivers) > schedule.MOST_RECEIVERS:  # too many for a row each, so a second all-reduce counts them
        (sums,) = _sum(group, [sums], device)
        lacks = nothing if held is None else [own != theirs for own, theirs in zip(held, sums, strict=True)]
        return sums, [[EVERYBODY] if count else [] for count in _sum(group, [lacks], device)[0]]
    sums, *rows = _sum(
        group, [sums, *(held if held and each == group.index else nothing for each in receivers)], device
    )
    wanted = [
        [each for each, row in zip(receivers, rows, strict=True) if row[at] != theirs] for at, theirs in enumerate(sums)
    ]
    return sums, wanted if group.has_all_to_all else [[EVERYBODY] if each else [] for each in wanted]


def _sum(group: EpochGroup, rows: Sequence[Sequence[int]], device: torch.device | str) -> list[list[int]]:
    """Returns the elementwise sum of the table `rows` over all ranks, by an all-reduce.

    A small table in a small Gloo group goes by `DirectSum`, which takes fewer rounds than Gloo's ring.
    """
    total = torch.tensor(rows, dtype=torch.int64).to(device)
    if (direct := group.direct_sum(total.view(-1))) is None:
        group.start_all_reduce(total)
    else:
        group.start_direct(direct)
    group.finish()
    return list(total.tolist())
