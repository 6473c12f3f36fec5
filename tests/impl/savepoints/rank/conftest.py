"""On a torch that `coxless.elastic` refuses, the tests of this folder are skipped, but for two subfolders."""

from tests.project.tiers.older_torch.marks import needs_elastic


def pytest_itemcollected(item):
    if item.path.parent.name not in ("resumes", "resizing"):
        item.add_marker(needs_elastic)
