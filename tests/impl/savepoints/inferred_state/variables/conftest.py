"""On a torch that `coxless.elastic` refuses, the tests of this folder are skipped."""

from tests.project.tiers.older_torch.marks import needs_elastic


def pytest_itemcollected(item):
    item.add_marker(needs_elastic)
