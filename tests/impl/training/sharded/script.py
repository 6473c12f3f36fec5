"""Trains the model of task.py in sharded replicas, with the faults of OPTIONS, and notes what each rank sees."""

import errno
import json
import os
import signal
import sys
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path

import task
import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, SequenceParallel, parallelize_module

import coxless.hosts
from coxless._internal.pytorch import serialization
from coxless.errors import CollectiveError, LoopRuleError
from coxless.training import DataParallel, clip_grad_norm_
from coxless.training.group.epoch_group import EpochGroup

OPTIONS, FOLDER = json.loads(os.environ["OPTIONS"]), Path(os.environ["FOLDER"])
position = -1


def note(what, **details):
    line = json.dumps({"what": what, "replica": replica, "rank": rank, "time": time.monotonic(), **details})
    with open(FOLDER / "notes", "a") as notes:
        notes.write(line + "\n")


def strike(place, at=None):
    """Cause the faults of this place. Each comes once, unless it `lasts`. Returns the kinds that the caller causes."""
    at, kinds = position if at is None else at, []
    for number, fault in enumerate(OPTIONS.get("faults", ())):
        mark = FOLDER / f"struck-{number}-{replica}-{rank}"
        is_mine = fault.get("replica", replica) == replica and fault.get("rank", rank) == rank
        is_due = fault.get("at", at) <= at <= fault.get("until", fault.get("at", at))
        if fault["place"] == place and is_mine and is_due and (fault.get("lasts") or not mark.exists()):
            mark.touch()
            kinds.append(fault.get("kind", "kill"))
            note("struck", place=place, position=at)
    if "kill" in kinds or "term" in kinds:
        os.kill(os.getpid(), signal.SIGKILL if "kill" in kinds else signal.SIGTERM)
    if "hang" in kinds:
        time.sleep(600)
    if "fail" in kinds:
        raise CollectiveError("a collective of this shard alone has failed")
    if "refusal" in kinds:
        raise LoopRuleError("script.py:1: the loop breaks a rule")
    if "error" in kinds:
        raise ArithmeticError("a bug in the script")
    return kinds


def sharded(layout):
    model = task.build()
    mesh = crew.device_mesh("cpu", (2, 2), names=("dp", "tp")) if layout == "both" else crew.device_mesh("cpu")
    plan = {"up": ColwiseParallel(), "down": RowwiseParallel()}
    for block in model.blocks:
        if layout == "sequence":  # the gradients of the norm are partial sums
            norm = SequenceParallel()
            up, down = ColwiseParallel(input_layouts=Shard(1)), RowwiseParallel()
            parallelize_module(block, mesh, {"norm": norm, "up": up, "down": down})
            cut = lambda _, given: DTensor.from_local(given[0], mesh, [Replicate()]).redistribute(mesh, [Shard(1)])  # noqa: E731
            block.norm.register_forward_pre_hook(cut, prepend=True)
        elif layout != "fsdp":
            parallelize_module(block, mesh["tp"] if layout == "both" else mesh, plan)
    model.blocks[0].norm.weight.requires_grad_(False)
    for number in range(2) if OPTIONS.get("wrapped") else ():
        model.blocks[number].compile(backend="aot_eager")
        model.blocks[number] = checkpoint_wrapper(model.blocks[number])
    for module in (*model.blocks, model) if layout in ("fsdp", "both") else ():
        fully_shard(module, mesh=mesh["dp"] if layout == "both" else mesh)
    return model


def whole(model):
    return {
        name: each.full_tensor() if isinstance(each, DTensor) else each for name, each in model.state_dict().items()
    }


def observe(event, iteration, details):
    global is_receiving
    if event == "opened":
        is_receiving = not iteration.holds and any(iteration.holders)
        if iteration.holds and not all(iteration.holders):
            strike("sending")
    elif event == "bucket":
        strike("all-reduce")
    elif event == "decided" and details["committed"]:
        strike("after the vote")
    elif event == "applied":
        note("applied", position=trainer.position - 1, replicas=replicas, loss=trainer.reported.mean("loss"))
        note("rows", rows=trainer.reported.sum("rows"))
        with torch.no_grad():
            for mean, each in zip(average.parameters(), model.parameters(), strict=True):
                mean.lerp_(each, 0.3)
    elif event in ("received", "failed"):
        note(event, position=trainer.position)


def in_forward(*_):
    if model.training:
        strike("forward")


def finish_in_transfer(group, **named):
    """The lane's first collectives of a transfer have completed."""
    finish(group, **named)
    if is_receiving and "delta" in sys._getframe(2).f_code.co_filename:
        try:
            strike("receiving")
        except CollectiveError:
            group.close()  # as after any failure
            raise


def save_or_fail(content, file):
    is_rescue = "rescue" in Path(file.name).parts
    if not is_rescue and "position" in content and "full disk" in strike("save", content["position"]):
        raise OSError(errno.ENOSPC, "No space left on device")
    save(content, file)


def await_return(step):
    """A few updates after a fault, wait until the restarted replica has asked to join."""
    struck = [each["at"] for each in OPTIONS.get("faults", ()) if "at" in each]
    if OPTIONS.get("waits", True) and replicas < hosts and step.position >= min(struck, default=0) + 3:
        absent = {*range(hosts)} - {member.rank for member in step.iteration.participants}
        crew.await_return([each * crew.local.world.world_size for each in absent], timedelta(seconds=60))


def body(step):
    if step.position in OPTIONS.get("evaluate", ()):
        note("evaluated", position=step.position, result=evaluate())
    rows = step.shard(task.batch_at(step.position, OPTIONS))
    tokens = (lambda piece: task.KEPT[piece].sum()) if OPTIONS.get("tokens") else None
    if tokens and "micro" not in OPTIONS:
        step.weight = float(tokens(rows))
    for piece in step.micro_batches(rows, OPTIONS["micro"], weight=tokens) if "micro" in OPTIONS else [rows]:
        loss = task.loss_of(model, piece, OPTIONS)
        loss.backward()
        step.report(loss=loss, rows=len(piece))
    if "nan" in strike("gradient"):
        model.embed.weight.grad.to_local()[0, 0] = torch.nan
    if "weight" in strike("after the backward pass"):
        step.weight += 1
    model.updates += 1
    model.first_row.copy_(rows[0] if len(rows) else -1)
    if OPTIONS.get("clip") or OPTIONS.get("sum"):
        step.average()
        strike("after the average")
    if OPTIONS.get("clip"):
        (torch.nn.utils.clip_grad_norm_ if layout == "fsdp" else clip_grad_norm_)(model.parameters(), task.MAX_NORM)
    if OPTIONS.get("sum"):
        note("summed", position=step.position, rows=trainer.sum(len(rows)), loss=trainer.mean(loss.item(), len(rows)))
    if "rate" in strike("end of the body"):
        optimizer.param_groups[0]["lr"] = 1.0


def evaluate():
    return trainer.evaluate(lambda rows: task.evaluated(model, rows), task.HELD_OUT, batch_size=5)


if OPTIONS.get("own group"):
    torch.distributed.init_process_group("gloo")
if "STORE" in os.environ:  # under torchrun
    replica, hosts = int(os.environ["REPLICA"]), OPTIONS["replicas"]
    crew = coxless.hosts.join(os.environ["STORE"], host=replica, hosts=hosts, run_id="job")
else:
    replica, hosts = int(os.environ["GROUP_RANK"]), int(os.environ["GROUP_WORLD_SIZE"])
    crew = coxless.hosts.join_from_env()
with crew:
    rank, layout, is_receiving = crew.local.rank, OPTIONS.get("layout", "fsdp"), False
    finish, EpochGroup.finish_unconfirmed = EpochGroup.finish_unconfirmed, finish_in_transfer
    save, serialization.save = serialization.save, save_or_fail
    model, average = sharded(layout), sharded(layout)
    model.blocks[1].register_forward_pre_hook(in_forward, prepend=True)
    optimizer, scheduler = task.optimizer_of(model, OPTIONS)
    saving = {"checkpoint": FOLDER / "checkpoints", "every": 4, "keep": OPTIONS["keep"]} if "keep" in OPTIONS else {}
    timeout = timedelta(seconds=OPTIONS.get("timeout", 60))
    saving["allow_gradient_changes"] = any(each.get("kind") == "nan" for each in OPTIONS.get("faults", ()))
    trainer = DataParallel(
        crew, model, optimizer, scheduler, observer=observe, bucket_bytes=256, timeout=timeout, **saving
    )
    trainer.register("average", average)
    for step in trainer.steps(OPTIONS["steps"]):
        position, replicas = step.position, len(step.iteration.participants)
        await_return(step)
        if "gate" in OPTIONS and step.position >= OPTIONS["gate"] and not (FOLDER / "hurry").exists():
            time.sleep(0.5)
        if "break" in strike("start of the body"):
            break
        with step if OPTIONS.get("with") else nullcontext():
            body(step)
    strike("after the loop")
    note("evaluated", position=trainer.position, result=evaluate())
    trainer.once(note, "once")
    note("first", first=trainer.first)
    torch.save([whole(model), whole(average)], FOLDER / f"final-{replica}-{rank}.pt")
