"""A simulation replaces what the library's modules see. Threads that other tests have left must not find that."""

import pickle
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.forked import Forked


def apart[T](function: Callable[..., T], *arguments: object) -> T:
    """Call the function in a process of its own."""
    with TemporaryDirectory() as folder:
        file = Path(folder, "call")
        file.write_bytes(pickle.dumps((function, arguments)))
        with Forked([sys.executable, "-m", __name__, str(file)], stderr=subprocess.PIPE, text=True) as process:
            try:
                _, complaints = process.communicate()
            finally:
                process.kill()
        assert process.returncode == 0, complaints
        result: T = pickle.loads(file.read_bytes())
    return result


if __name__ == "__main__":
    called, given = pickle.loads(Path(sys.argv[1]).read_bytes())
    Path(sys.argv[1]).write_bytes(pickle.dumps(called(*given)))
