"""The pictures of the documentation are those of their sources, and the layers are those of the code."""

import importlib.util
from itertools import permutations
from pathlib import Path

import grimp
import pytest

from coxless.training.machine.state import Phase
from coxless.training.machine.steps import STEPS
from tests.project.docs.machine_picture import ANY, DUE, drawn_edges, drawn_nodes

ROOT = Path(__file__).parents[3]
PICTURES = ROOT / "docs" / "pictures"
_spec = importlib.util.spec_from_file_location("draw", PICTURES / "draw.py")
assert _spec is not None
assert _spec.loader is not None
draw = importlib.util.module_from_spec(_spec)
with pytest.MonkeyPatch.context() as _patch:
    _patch.syspath_prepend(PICTURES)
    _spec.loader.exec_module(draw)


def rows() -> dict[str, list[list[str]]]:
    """The rows of the architecture picture for each part, the highest first."""
    _, lines = draw.sections((PICTURES / "sources" / "layers.txt").read_text(encoding="utf-8"))["layers"]
    found: dict[str, list[list[str]]] = {}
    for line in lines:
        part, _, rest = line.partition(": ")
        found.setdefault(part, []).append([name.partition(" = ")[0] for name in rest.split(" | ")])
    return found


@pytest.mark.slow
def test_every_picture_is_drawn_from_its_source() -> None:
    for name, text in draw.pictures().items():
        assert (PICTURES / name).read_text(encoding="utf-8") == text, f"{name}: run python docs/pictures/draw.py"


@pytest.mark.slow
def test_the_picture_of_the_training_machine_has_exactly_its_phases_and_transitions() -> None:
    """tests/conformance/data_parallel/test_search.py checks that it also has each transition that the search takes."""
    assert sorted(drawn_nodes()) == sorted([*Phase.__members__, DUE, ANY])
    steps = {(phase.name if phase else ANY, event.__name__) for phase, event in STEPS}
    assert {(source, event) for source, event, _ in drawn_edges()} == steps | {(DUE, "")}
    assert drawn_edges() == draw.training_machine.edges()


@pytest.mark.long
def test_other_random_states_show_the_same_transitions() -> None:
    assert draw.training_machine.edges(seed=1) == drawn_edges(), "raise STATES in docs/pictures/training_machine.py"


def test_the_screenshots_are_small() -> None:
    sizes = {path.name: path.stat().st_size for path in (PICTURES / "screenshots").glob("*.png")}
    assert sizes
    assert max(sizes.values()) < 150_000, sizes


def test_the_architecture_picture_shows_every_folder() -> None:
    for part, layers in rows().items():
        folders = {path.parent.name for path in (ROOT / part).glob("*/__init__.py")}
        assert folders <= {name.partition(".")[0] for layer in layers for name in layer}, part


@pytest.mark.slow
def test_imports_point_downwards_in_the_architecture_picture() -> None:
    for part in ("impl/coxless", "model/coxless_model"):
        height = {name: -level for level, layer in enumerate(rows()[part]) for name in layer}
        package = Path(part).name
        graph = grimp.build_graph(package, cache_dir=None)
        for one, other in permutations(height, 2):
            if graph.direct_import_exists(importer=f"{package}.{one}", imported=f"{package}.{other}", as_packages=True):
                assert height[other] < height[one], f"{part}/{one} imports {other}"
