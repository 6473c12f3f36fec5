"""Needless warnings that real stacks have shown."""

import warnings

import pytest
import torch

from coxless.savepoints._internal.introspection.libraries import is_machinery
from coxless.savepoints.rank.loops.hooks import watching_use


@pytest.mark.slow
def test_a_compiled_model_does_not_warn_of_the_hook_that_watches_a_resume():
    model = torch.compile(torch.nn.Identity(), backend="eager")
    with warnings.catch_warnings(), torch.compiler.set_stance("force_eager"):
        warnings.simplefilter("error")
        with watching_use(id):
            model(torch.ones(1))
        with torch.nn.modules.module.register_module_forward_pre_hook(print), pytest.raises(UserWarning):
            model(torch.ones(1))


@pytest.mark.parametrize(("module", "is_skipped"), [("item_loader", True), ("dataset", False)])
def test_of_litdata_only_the_readers_of_chunks_are_not_searched(module, is_skipped):
    assert is_machinery(type("Part", (), {"__module__": f"litdata.streaming.{module}"})) == is_skipped
