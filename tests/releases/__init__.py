"""What was released keeps working. Each release has a folder with its interface and with files that it wrote."""

import tarfile
from pathlib import Path

RELEASES = sorted(path.parent for path in Path(__file__).parent.glob("*/interface.json"))
_NAMED_LATER = {"1f5d0ec": "0.1.0", "1943258": "0.2.0", "5e4cb2d": "0.3.0"}
"""These all report 0.1.0."""


def version_of(release: Path) -> str:
    return _NAMED_LATER.get(release.name) or (release / "version").read_text().strip()


def unpack(archive: Path, folder: Path) -> None:
    with tarfile.open(archive) as files:
        files.extractall(folder)
