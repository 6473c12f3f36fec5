from functools import partial

import pytest
import torch


@pytest.fixture
def both(crew, torchrun, tmp_path):
    """Runs the unmodified script under torchrun, and the ported one with faults."""
    from tests.impl.training.elastic.hugging_face import scripts

    def run(options, *faults, script=scripts.ported, ranks=2, restart=True, **own):
        usual, disturbed = tmp_path / "usual", tmp_path / "disturbed"
        usual.mkdir(exist_ok=True)
        disturbed.mkdir(exist_ok=True)
        expected = torchrun(ranks, partial(scripts.plain, **options), preload=scripts.PRELOAD, cwd=usual).results
        function = partial(script, **options, **own)
        return expected, crew(ranks, function, *faults, restart=restart, preload=scripts.PRELOAD, cwd=disturbed)

    return run


@pytest.fixture
def same_as_unmodified(both, tmp_path):
    """Asserts that they return the same on each rank, bit for bit, and leave the same files."""
    from tests.impl.training.elastic.hugging_face import scripts

    def check(options, *faults, **named):
        expected, ended = both(options, *faults, **named)
        for result, wanted in zip(ended.results, expected, strict=True):
            assert result.keys() == wanted.keys()
            for name in wanted:
                if name in ("weights", "merged"):
                    torch.testing.assert_close(result[name], wanted[name], rtol=0, atol=0)
                else:
                    assert result[name] == wanted[name], name
        for savepoint in named.get("back_to", ()):
            assert f"back to savepoint {savepoint}." in "".join(ended.output)
        assert scripts.files(tmp_path / "disturbed") == scripts.files(tmp_path / "usual")
        return ended

    return check
