"""The programs of both Trainers, with the state of their callbacks where the frameworks' checkpoints find it."""

import collections
from unittest.mock import patch

import numpy as np


def transformers_trainer(protected):
    from transformers.trainer_callback import ExportableState

    from tests.impl.savepoints.trainers.programs import transformers_trainer as program

    class Norms(program.Norms, ExportableState):
        def state(self):
            return {"args": {}, "attributes": dict(vars(self))}

    with patch.object(program, "Norms", Norms):
        return program.train(protected)


def lightning_trainer(protected):
    from tests.impl.savepoints.trainers.programs import lightning_trainer as program

    class Losses(program.Losses):
        def state_dict(self):
            return {"seen": np.array(self.seen)}

        def load_state_dict(self, state):
            self.seen = state["seen"].tolist()

    class Regression(program.Regression):
        def __init__(self):
            super().__init__()
            self.recent, self.calls = collections.deque([1.0], maxlen=3), 0

        def training_step(self, batch, batch_idx):
            loss = super().training_step(batch, batch_idx)
            self.recent.append(loss.item())
            self.calls += 1
            return loss * self.calls / max(self.recent)

        def on_save_checkpoint(self, checkpoint):
            checkpoint["recent"], checkpoint["state_dict"]["calls"] = self.recent, self.calls
            del checkpoint["state_dict"]["net.0.bias"]

        def on_load_checkpoint(self, checkpoint):
            self.recent, self.calls = checkpoint["recent"], checkpoint["state_dict"].pop("calls")

    with patch.multiple(program, Losses=Losses, Regression=Regression):
        return program.train(protected)
