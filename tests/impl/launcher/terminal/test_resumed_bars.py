"""After a kill, a bar goes on from the true position, and ends as it does without the kill."""

import re

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.long]

COMMON = """
import os, time, torch
def at_fault():
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        time.sleep(1)
        os.kill(os.getpid(), 9)
    while not os.path.exists("go"):
        time.sleep(0.02)
"""
LIGHTNING = """
import lightning as L, logging
logging.getLogger("lightning.pytorch.utilities.rank_zero").setLevel("ERROR")
class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(2, 1)
    def training_step(self, batch):
        if self.global_step == 13:
            at_fault()
        return self.net(batch).sum()
    def validation_step(self, batch):
        time.sleep(0.05)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)
loader = lambda size: torch.utils.data.DataLoader(torch.ones(size, 2))
trainer = L.Trainer(max_steps=16, callbacks=L.pytorch.callbacks.%s(), logger=False, enable_model_summary=False)
trainer.fit(Model(), loader(8), loader(3))
"""
TRANSFORMERS = """
from transformers import Trainer, TrainingArguments
class Model(torch.nn.Linear):
    def forward(self, x):
        if trainer.state.global_step == 5:
            at_fault()
        return {"loss": super().forward(x).sum()}
arguments = TrainingArguments("out", max_steps=8, logging_steps=2, save_strategy="no", use_cpu=True, report_to=[])
trainer = Trainer(Model(2, 1), arguments, train_dataset=[{"x": torch.ones(2)}] * 32)
trainer.train()
"""
PLAIN = """
import coxless, rich.progress
from tqdm import tqdm
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(range(8))
state = coxless.track(model, optimizer, loader)
def train(is_fault):
    if is_fault:
        at_fault()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""
NESTED = """
by_hand = tqdm(total=24)
for epoch in tqdm(state.range(3)):
    for batch in tqdm(loader, leave=False):
        train((epoch, batch) == (1, 5))
        by_hand.update()
by_hand.close()
"""
RICH = """
with rich.progress.Progress(rich.progress.MofNCompleteColumn()) as progress:
    for step in progress.track(state.range(8)):
        train(step == 5)
"""
CASES = {
    "Lightning, tqdm": (LIGHTNING % "TQDMProgressBar", "--savepoints", ["5/8"], ["8/8"]),
    "Lightning, rich": (LIGHTNING % "RichProgressBar", "--savepoints", ["5/8"], ["8/8"]),
    "transformers": (TRANSFORMERS, "--savepoints", ["5/8"], ["8/8"]),
    "tqdm": (PLAIN + NESTED, "", ["13/24", "1/3", "5/8"], ["3/3", "24/24"]),
    "tqdm, explicit": (PLAIN + re.sub(".*by_hand.*", "", NESTED), "--state explicit", ["1/3", "5/8"], ["3/3"]),
    "rich": (PLAIN + RICH, "", ["5/8"], ["8/8"]),
}


@pytest.mark.parametrize("case", CASES)
def test_a_resumed_bar_shows_the_true_position(terminal, case):
    script, flags, resumed, last = CASES[case]

    def positions():
        return re.findall(r"(?<!Epoch) (\d+/\d+)\b", terminal.screen.text.partition("rank 0 restarted")[2])

    terminal.run(COMMON + script, f"PYTHONWARNINGS=ignore coxless run --savepoint-every 1 {flags} train.py")
    terminal.until(lambda: positions() == resumed)
    (terminal.folder / "go").touch()
    assert terminal.exit_code() == 0 and positions() == last
