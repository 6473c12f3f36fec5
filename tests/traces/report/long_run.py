"""A long recording: after every tenth iteration an update that fails and a new epoch."""

import random
from pathlib import Path

from coxless.protocol.values import Listed, Member, Record, encode_members, epoch_of
from tests.traces.report.small_run import BEGIN

RANKS = 4
EVERY = 10


def long_run(folder: Path, iterations: int, ranks: int = RANKS) -> int:
    """Write the recording. Returns the number of its lines."""
    chance = random.Random(1)
    folder.mkdir(parents=True)
    members = [Member(rank, 1, f"{rank:x}{chance.getrandbits(28):07x}") for rank in range(ranks)]
    listed = encode_members(tuple(Listed(member, True) for member in members))
    files: list[list[str]] = [[] for _ in range(ranks)]

    def add(rank: int, line: str) -> None:
        files[rank].append(f'{{"n":{len(files[rank])},{line}}}\n')

    for rank, member in enumerate(members):
        add(rank, f'"t":"start","rank":{rank},"world_size":{ranks},"min_ranks":1,"nonce":"{member.nonce}","b":{BEGIN}')
    now, since = BEGIN, 1
    last = str(Record("7d34d40c", 0, epoch_of(since, listed), False, False, members[0]))
    for number in range(1, iterations + 1):
        fails = number % EVERY == 1
        since = number if fails else since
        winner = chance.randrange(ranks)
        record = str(Record("7d34d40c", number, epoch_of(since, listed), not fails, False, members[winner]))
        end = now + 10_000_000
        for rank in range(ranks):
            times = f'"b":{end - chance.randrange(5_000_000)},"e":{end + chance.randrange(1, 400_000)}'
            if fails:
                add(rank, f'"t":"op","s":"arrive","o":"Read","a":[],"r":null,{times}')
                add(rank, f'"t":"decision","record":"{record}","members":"{listed}","me":"{members[rank]}"')
            else:
                wake = '"wake":"spared",' * (rank == winner)
                add(
                    rank,
                    f'"t":"fast","k":{number - 1},"size":{ranks},"x":"{last}",'
                    f'"d":"{record}","r":"{record}",{wake}{times}',
                )
        now, last = end, record
    for rank, lines in enumerate(files):
        (folder / f"rank{rank}.{rank + 10}.1.jsonl").write_text("".join(lines))
    return sum(map(len, files))
