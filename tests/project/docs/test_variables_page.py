"""The example of docs/scripts.md keeps the variables that its table names."""

import textwrap
from argparse import Namespace

import torch

import coxless
from tests.impl.savepoints.rank.tracked.kit import disturbed
from tests.project.docs.test_code_blocks import blocks


def test_a_resume_restores_what_the_loop_has_changed(capsys):
    (code,) = (block.code for block in blocks() if block.reason == "tests/project/docs/test_variables_page.py")
    losses = [5, 1, 4, 3, 2, 6]

    def script(track, fault):
        model = torch.nn.Linear(1, 1)
        torch.nn.init.zeros_(model.bias)
        optimizer = torch.optim.SGD(model.parameters(), lr=1, maximize=True)

        def train_step():
            print(step := int(model.bias.item()), end=" ")
            if step == 3:
                fault(step)
            model.bias.sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            return losses[step]

        names = {"coxless": coxless, "Namespace": Namespace, "__name__": __name__}
        exec(f"def main(model, optimizer, train_step):\n{textwrap.indent(code, '    ')}", names)
        names["main"](model, optimizer, train_step)

    disturbed(script)
    assert capsys.readouterr().out == f"0 1 2 3 3 4 5 1 {losses} Namespace(steps=6, log_every=10)\n"
