"""Runs a loop of rank/tracked/shapes.py. SHAPE names it, and each STRIDE-th of its places has a kill."""

import os
import signal
import sys
import zlib
from pathlib import Path

from strike import track

sys.path.insert(0, str(Path(__file__).parents[4]))
from tests.impl.savepoints.rank.tracked import shapes


def fault(*place):
    marker = Path(os.environ["FOLDER"], repr(place))
    if not marker.exists():
        marker.touch()
        if len(os.listdir(marker.parent)) % int(os.environ["STRIDE"]) == 0:
            os.kill(os.getpid(), signal.SIGKILL)


outcome = getattr(shapes, os.environ["SHAPE"])(track, (lambda *_: None) if "UNMODIFIED" in os.environ else fault)
print("result", zlib.crc32(repr(outcome).encode()))
