"""Each release has a folder with files that it wrote. The last one's also has its interface and its programs."""

import tarfile
from pathlib import Path

RELEASES = sorted(path.parent for path in Path(__file__).parent.glob("*/store.json"))
(LAST,) = (release for release in RELEASES if (release / "interface.json").exists())
_NAMED_LATER = {"1f5d0ec": "0.1.0", "1943258": "0.2.0", "5e4cb2d": "0.3.0"}
"""These all report 0.1.0."""


def version_of(release: Path) -> str:
    return _NAMED_LATER.get(release.name) or (release / "version").read_text().strip()


def unpack(archive: Path, folder: Path) -> None:
    with tarfile.open(archive) as files:
        files.extractall(folder)
