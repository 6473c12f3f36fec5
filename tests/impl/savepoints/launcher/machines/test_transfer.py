"""Slots go between real wires on the loopback. The reference is the bytes that were written."""

import json
import os
import random
import socket
import struct
import threading
from contextlib import ExitStack, closing, suppress

import pytest
import torch

from coxless.launcher.records import Machine
from coxless.launcher.wire import Wire, _introduce
from coxless.runtime.secret import read_token
from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.images import Held, Image, MappedImage, Remote
from coxless.savepoints.launcher.drivers.cluster import striping
from coxless.savepoints.launcher.drivers.cluster.transfer import Transfers, fill
from coxless.savepoints.messages import memory_file
from coxless.savepoints.rank.client.writer import Layout, Mapped
from coxless.savepoints.slots import ALIGNMENT
from coxless.savepoints.trees import Flattened
from tests.impl.savepoints.with_base import slot_with_base, weights_of

SAVED = Saved(number=7, tick=3, step=3, ranks=4)
DTYPES = torch.uint8, torch.int16, torch.bfloat16, torch.float32, torch.float64, torch.complex128
LENGTHS = 0, 1, 63, 1025, 4097, 16383, 16384, 16385, 70001
LARGE, OVERHEAD = (1 << 20) + 1, 16 << 10
PATIENCE = 60


def noise(seed, length=LARGE, dtype=torch.uint8):
    data = bytearray(random.Random(seed).randbytes(length * dtype.itemsize))
    return torch.frombuffer(data, dtype=dtype) if length else torch.empty(0, dtype=dtype)


def bits(tensor):
    return tensor.dtype, tensor.view(torch.uint8).numpy().tobytes()


def content(slot):
    return bytes(slot.read(0, slot.size))


def new_file(size):
    descriptor = memory_file("test")
    os.ftruncate(descriptor, size)
    return descriptor


def slot_of(rank, tensors):
    layout = Layout(Flattened({"state": tensors}), {}, rank, {})
    descriptor = new_file(layout.size)
    layout.write(Mapped(os.dup(descriptor), pin=False), SAVED.number, {})
    return Image.of_file(descriptor, SAVED.number)


class Host:
    """A launcher's side of the copies, with a list of tensors for each of its ranks."""

    def __init__(self, first, *states):
        self.ranks, self.slots = (
            range(first, first + len(states)),
            [slot_of(*each) for each in enumerate(states, first)],
        )
        self.held, self.transfers = Held(SAVED, {self.ranks: self.slots}), Transfers()
        self.calls = self.sent = self.stored = 0
        self.lock, self.on_read = threading.Lock(), lambda: None
        self.wire = wire = Wire("127.0.0.1", self._answer, PATIENCE)
        self.machine = Machine(str(first), first, 1, address="127.0.0.1", port=wire.port, secret=wire.secret)

    def _answer(self, message):
        self.calls += 1
        answer, extents = self.transfers.answer(self.held, message)
        with self.lock:
            self.sent += sum(each.length for each in extents)
        if extents:
            self.on_read()
        return answer, extents

    def _allocate(self, nth, size):
        self.stored, self.file = self.stored + size, new_file(size)
        return self.file

    def pull(self, peer, ranks=range(1), check=lambda: None):
        self.held.parts[ranks] = self.transfers.pull(self.wire, peer.machine, self.held, ranks, self._allocate, check)
        return self.held.parts[ranks]

    def close(self):
        self.wire.close()


@pytest.fixture
def host():
    with ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(closing(Host(*arguments)))


@pytest.mark.parametrize("seed", range(15))
def test_a_pulled_slot_equals_its_source_also_when_pulled_again_from_the_mirror(host, seed, monkeypatch):
    monkeypatch.setattr(striping, "SMALLEST", 1 << 2 * seed)
    chance = random.Random(seed)
    kinds = [(chance.choice(LENGTHS), chance.choice(DTYPES)) for _ in range(5)]
    states = [[noise(chance.randrange(2), *kind) for kind in chance.choices(kinds, k=8)] for _ in range(4)]
    source, mirror, other, new = host(0, *states[:2]), host(2, states[2]), host(3, states[3]), host(4)
    for puller, peer in (mirror, source), (other, mirror), (new, other):
        for pulled, slot, state in zip(puller.pull(peer, source.ranks), source.slots, states[:2], strict=True):
            tensors = list(map(MappedImage(pulled.extents, pulled.number).tensor, pulled.index.tensors))
            assert content(pulled) == content(slot)
            assert list(map(bits, tensors)) == list(map(bits, state))
            assert all(each.data_ptr() % ALIGNMENT == 0 for each in tensors)


def test_equal_tensors_are_neither_sent_nor_stored_wherever_they_lie(host):
    source, mirror = host(0, [noise(1), noise(2), noise(3)]), host(1, [noise(3)], [noise(9, 5), noise(2), noise(1)])
    assert content(*mirror.pull(source)) == content(*source.slots)
    assert source.sent == mirror.stored < OVERHEAD


@pytest.mark.parametrize("place", [0, 256 << 10, 777_777, LARGE - 1])
def test_a_tensor_with_one_differing_bit_is_sent_and_stored(host, place):
    changed = noise(2)
    changed[place] ^= 1
    source, mirror = host(0, [noise(1), changed, noise(3)]), host(1, [noise(1), noise(2), noise(3)])
    assert content(*mirror.pull(source)) == content(*source.slots)
    assert LARGE < source.sent == mirror.stored < LARGE + OVERHEAD


def test_a_slot_can_be_read_from_its_mirror_without_a_copy_of_it(host):
    source, mirror, reader = host(0, [noise(1), noise(2)]), host(1, [noise(1)]), host(2)
    mirror.pull(source)
    remote = Remote(lambda *part: fill(reader.wire, mirror.machine, lambda: None, SAVED.number, 0, *part), SAVED.number)
    assert content(remote) == content(*source.slots)


def test_a_read_tells_of_its_bytes_as_they_come(host):
    source, sizes = host(0, [noise(1)]), []
    fill(host(1).wire, source.machine, lambda: None, SAVED.number, 0, 0, memoryview(bytearray(LARGE)), sizes.append)
    assert sum(sizes) == LARGE


def framed(text, raw=0):
    return struct.pack("<IQ", len(text), raw) + text


def reply_to(data, machine, *, proves=False):
    reply = b""
    with socket.create_connection((machine.address, machine.port), PATIENCE) as connection:
        if proves:
            _introduce(connection, machine, read_token(os.environ), bool)
            connection.settimeout(PATIENCE)
        with suppress(OSError):  # it may have hung up already
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
        with suppress(ConnectionResetError):
            while piece := connection.recv(1 << 16):
                reply += piece
    return reply


READ = {"kind": "read", "number": SAVED.number, "rank": 0, "spans": [[0, 100]]}
GARBAGE = {
    "nothing": b"",
    "http": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "huge lengths": b"\xff" * 100,
    "no text": framed(b"\xff\xfe\xfd"),
    "no object": framed(b"3"),
    "too deep": framed(b"[" * 100_000),
    "cut short": framed(b"{}", raw=1 << 60),
}


def test_only_the_right_secret_gets_an_answer_and_without_the_token_a_refusal(host):
    source, call = host(0, [noise(1)]), framed(json.dumps(READ).encode())
    secret = source.machine.secret.encode()
    for wrong in b"", secret[:-1], secret[:-1] + b"x", host(1).machine.secret.encode():
        assert (reply_to(wrong + call, source.machine), source.calls) == (b"", 0)
    assert b"auth refused" in reply_to(secret + call, source.machine) and not source.calls
    assert reply_to(call, source.machine, proves=True).endswith(content(*source.slots)[:100])


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("kind", GARBAGE)
def test_garbage_gets_nothing_and_harms_nothing(host, kind):
    source = host(0, [noise(1)])
    before = content(*source.slots)
    with socket.create_connection((source.machine.address, source.machine.port)):  # and one that stays silent
        for proves in False, True:
            assert reply_to(GARBAGE[kind], source.machine, proves=proves) == b""
        reply = reply_to(source.machine.secret.encode() + GARBAGE[kind], source.machine)
        assert (reply == b"" or b"auth refused" in reply) and not source.calls
        assert content(*host(1).pull(source)) == before


@pytest.mark.parametrize("wrong", [{"rank": 1}, *({"spans": [each]} for each in ([-1, 5], [0, 1 << 40], [0.5, 1], 3))])
def test_a_call_for_bytes_that_no_slot_has_is_refused(host, wrong):
    source, mirror = host(0, [noise(1)]), host(1)
    with pytest.raises(ConnectionError):
        mirror.wire.call(source.machine, READ | wrong, lambda: None)
    assert source.sent == 0
    assert content(*mirror.pull(source)) == content(*source.slots)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["the peer dies", "its slot is cut short"])
def test_a_copy_that_breaks_off_is_an_oserror(host, end, monkeypatch):
    source, mirror = host(0, [torch.ones(64 << 20, dtype=torch.uint8)]), host(1)  # more than the sockets buffer

    def break_off(size):
        source.close() if end == "the peer dies" else os.ftruncate(source.slots[0].extents[0].file.descriptor, 0)

    monkeypatch.setattr("coxless.savepoints.launcher.drivers.cluster.transfer.count", break_off)
    with pytest.raises(ConnectionError):
        mirror.pull(source)


def test_one_large_tensor_comes_over_eight_connections_at_once(host):
    source = host(0, [noise(1, 5 * LARGE)])
    source.on_read = threading.Barrier(8, timeout=PATIENCE).wait
    assert content(*host(1).pull(source)) == content(*source.slots)


def test_no_stream_outlives_a_copy_that_is_given_up_while_the_peer_hangs(host):
    source, hanging, over, checkers = host(0, [noise(1, 5 * LARGE)]), [], threading.Event(), set()
    source.on_read = lambda: (hanging.append(1), over.wait(PATIENCE))

    def check():
        checkers.add(threading.current_thread())
        if len(hanging) == 8:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        host(1).pull(source, check=check)
    assert "coxless-stripe" not in {each.name for each in threading.enumerate()}
    assert checkers == {threading.current_thread()}
    over.set()


def test_a_copy_that_was_given_up_leaves_nothing_in_the_way_of_the_next(host):
    source, mirror = host(0, [noise(1), noise(2)]), host(1)

    def check():
        if mirror.stored:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        mirror.pull(source, check=check)
    assert content(*mirror.pull(source)) == content(*source.slots)


def test_a_base_is_sent_once_for_all_ranks_and_savepoints_and_again_when_it_changes(host):
    source, mirror, sent = host(0), host(2), []
    for adapter, base in enumerate([1, 1, 2]):
        weights = {"adapter": noise(adapter, 9), "base": noise(base)}
        source.held.parts[range(2)] = [slot_with_base(SAVED.number, rank, weights) for rank in range(2)]
        for pulled in mirror.pull(source, range(2)):
            torch.testing.assert_close(weights_of(pulled), weights)
        sent.append(source.sent // LARGE)
    assert sent == [1, 1, 2]
    remote = Remote(lambda *span: fill(source.wire, mirror.machine, lambda: None, SAVED.number, 1, *span), SAVED.number)
    torch.testing.assert_close(weights_of(remote), weights)
