"""The first module that a rank's `multiprocessing` fork server preloads. Its import imports the saved script."""

import json
import sys

from coxless.launcher.source_snapshot.ledger import Launch
from coxless.launcher.source_snapshot.process import source_snapshot

if sys.argv[0].startswith("[["):  # not if a tool imports every module
    _launch, _file = json.loads(sys.argv.pop(0))
    source_snapshot().begin_fork_server(Launch(*_launch), _file)
