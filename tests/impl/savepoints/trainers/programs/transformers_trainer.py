"""A script for transformers' Trainer, with dropout, accumulation, evaluation and a callback that has state."""

import torch
import transformers

from coxless.integrations import transformers as integration
from coxless_traces.testkit import reached


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))

    def forward(self, x, labels):
        return {"loss": (self.net(x) - labels).square().mean()}


class Norms(transformers.TrainerCallback):
    def __init__(self):
        self.norms, self.epochs = [], 0

    def on_epoch_begin(self, args, state, control, **_):
        self.epochs += 1

    def on_step_end(self, args, state, control, model, **_):
        self.norms.append(model.net[0].weight.norm().item())
        reached("step", state.global_step)


def train(protected):
    """With two ranks an epoch has 9 batches and 5 updates."""
    transformers.set_seed(0)
    rows = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(44, 4)]
    args = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        num_train_epochs=2,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.05,
        logging_steps=3,
        eval_strategy="epoch",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    model, norms = Regression(), Norms()
    kind = (integration if protected else transformers).Trainer
    trainer = kind(model, args, train_dataset=rows[:36], eval_dataset=rows[36:], callbacks=[norms])
    output = trainer.train()
    reached("end")
    return {
        "weights": [each.tolist() for each in model.parameters()],
        "losses": [(line["step"], line.get("loss"), line.get("eval_loss")) for line in trainer.state.log_history],
        "output": (output.global_step, output.training_loss),
        "callback": vars(norms),
    }
