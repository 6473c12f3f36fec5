"""Each release has a version of its own, and everything that shows one shows the same."""

import re
from pathlib import Path

from click.testing import CliRunner
from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager
from packaging.version import Version

import coxless
from coxless.cli import main
from coxless.protocol.version import OLDEST_PEER
from tests.releases import RELEASES, version_of

ROOT = Path(__file__).parents[3]
RELEASED = sorted(map(version_of, RELEASES), key=Version, reverse=True)


def test_todays_version_is_later_than_that_of_every_captured_release() -> None:
    assert len(set(RELEASED)) == len(RELEASED)
    assert Version(coxless.__version__) > Version(RELEASED[0]), "raise __version__: see CONTRIBUTING.md"


def test_the_oldest_peer_is_this_version_or_a_release() -> None:
    assert OLDEST_PEER in (coxless.__version__, *RELEASED)


def test_the_changelog_has_a_section_for_each_version_and_the_newest_first() -> None:
    sections = re.findall(r"^## (.*)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.M)
    assert sections == [coxless.__version__, *RELEASED]


def test_the_command_and_the_build_have_the_version_of_the_package() -> None:
    assert CliRunner().invoke(main, ["--version"]).output == f"coxless {coxless.__version__}\n"
    assert ProjectMetadata(str(ROOT), PluginManager()).version == coxless.__version__
