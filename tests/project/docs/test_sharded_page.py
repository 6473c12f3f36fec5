"""The script of docs/sharded.md runs under the page's two launchers."""

import re
import shlex
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest
import torch

from coxless.training import whole_weights
from tests.project.docs.test_code_blocks import ROOT, blocks

LOOP = "    for step in trainer.steps(200):\n"
KILL = """\
        if step.position == 20 and crew.rank == 0 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), 9)
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_the_script_saves_a_trained_model_although_its_first_rank_is_killed(tmp_path):
    transformers = pytest.importorskip("transformers", reason="transformers is not installed")
    (script,) = (each.code for each in blocks() if each.reason.endswith("test_sharded_page.py"))
    assert LOOP in script
    script = script.replace(LOOP, LOOP.replace("200", "40") + KILL)
    (tmp_path / "train.py").write_text(f"import os\n{script}", encoding="utf-8")
    page = (ROOT / "docs/sharded.md").read_text(encoding="utf-8")
    lines = re.findall(r"^    (coxless run .*) train\.py", page, re.MULTILINE)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]

    with ExitStack() as stack, (log := tmp_path / "log").open("a") as output:
        launchers = []
        for line in lines:
            command = [sys.executable, "-m", *shlex.split(line), "--master-port", str(port), "train.py"]
            launchers.append(stack.enter_context(subprocess.Popen(command, cwd=tmp_path, stdout=output, stderr=output)))
            stack.callback(launchers[-1].terminate)
        assert [each.wait(240) for each in launchers] == [0, 0], log.read_text()
    assert "SIGKILL" in log.read_text()

    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "final")
    torch.testing.assert_close(dict(model.state_dict()), dict(whole_weights(tmp_path / "checkpoints")), rtol=0, atol=0)
    assert model(torch.arange(8)[None]).logits.argmax(-1).tolist() == [[*range(1, 9)]], "it has learned to count"
