"""For programs that a test cannot edit: FAULTS strike at the Trainer's steps, and coxless's warnings go to a file."""

import logging
import os
import sys

_groups = []


def _add_faults():
    from transformers.trainer_callback import DefaultFlowCallback

    def on_step_end(self, args, state, control, **others):
        from tests.impl.savepoints.scripts.strike import strike  # it reads RANK, which a standby gets late

        strike(state.global_step)
        return usual(self, args, state, control, **others)

    usual, DefaultFlowCallback.on_step_end = DefaultFlowCallback.on_step_end, on_step_end


def _keep_the_group():
    """Gloo's destructor can deadlock if DDP outlives `destroy_process_group`, as in trl. The reference has to end."""
    import torch.distributed as dist

    def destroy(*arguments):
        _groups.append(dist.group.WORLD)
        usual(*arguments)

    usual, dist.destroy_process_group = dist.destroy_process_group, destroy


class _BeforeTheTrainer:
    is_done = False

    def find_spec(self, name, path=None, target=None):
        if name == "swift.sequence_parallel":  # it decorates with a function that torch 2.16 lacks
            vars(sys.modules["torch.jit"]).setdefault("script", lambda function: function)
        if name == "transformers.trainer" and not self.is_done:
            self.is_done = True
            _add_faults() if "FAULTS" in os.environ else _keep_the_group()


def _noted(*arguments, **named):
    record = logging.LogRecord(*arguments, **named)
    if str(record.name).startswith("coxless") and record.levelno >= logging.WARNING:
        with open(os.path.join(os.environ["FOLDER"], "warnings"), "a") as file:
            print(record.name, record.getMessage(), file=file)
    return record


if "FAULTS" in os.environ:
    logging.setLogRecordFactory(_noted)
sys.meta_path.insert(0, _BeforeTheTrainer())
