"""Generated loops with a sharded model, on real processes."""

import pytest

from coxless_traces.simulation.generated.real import differences, run, script_of

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.usefixtures("quick_processes")]


@pytest.mark.parametrize("seed", range(6))
def test_a_generated_loop_sees_the_values_of_plain_torch_and_not_those_of_another_script(seed, tmp_path):
    source = script_of(seed)
    print(source)
    ended = run(source, tmp_path)
    print((tmp_path / "log").read_text())
    assert (ended, list(differences(source, tmp_path))) == ([], [])
    assert any(differences(source.replace("lr=0.02", "lr=0.0201"), tmp_path))
