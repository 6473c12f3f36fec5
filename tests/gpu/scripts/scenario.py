"""A loop on `DataParallel` with the default backend meets FAULTS. Then plain torch makes the same updates.

OPTIONS has words that change the training: with, clip, buffers, scaler, adam, compile, sharded, checkpoint, one-bucket.
"""

import os
from contextlib import nullcontext

import torch
import torch._dynamo  # an optimizer imports it, and this way a standby does
from classifier import (
    BUCKET_BYTES,
    Classifier,
    batch_of,
    clip,
    loss_of,
    optimizers_of,
    scaler_of,
    state_of,
    train_plainly,
)
from harness import note, report
from saboteur import Saboteur
from workload import device, set_up

import coxless
import coxless.hosts
from coxless.training import DataParallel


def replay_and_count(graph, replay=torch.cuda.CUDAGraph.replay):
    replays.append(trainer.position)
    replay(graph)


def observe(event, iteration, details):
    saboteur.observe(event, iteration, details)
    if event == "applied" and "clip" in options:
        note("reported", position=details["position"], loss=trainer.reported.mean("loss"))


set_up()
options, saboteur, replays = os.environ["OPTIONS"].split(), Saboteur(), []
torch.cuda.CUDAGraph.replay = replay_and_count
model, scaler = Classifier(options), scaler_of(options)
saboteur.arrive()
with coxless.hosts.join_from_env() if "sharded" in options else coxless.join_from_env() as crew:
    if "sharded" in options:
        from torch.distributed.fsdp import fully_shard

        mesh = crew.device_mesh(device())
        for module in (model.back, model):
            fully_shard(module, mesh=mesh)
    optimizers, settings = optimizers_of(model, options), {}
    if "one-bucket" not in options:
        settings |= {"bucket_bytes": BUCKET_BYTES}
    if "checkpoint" in options:
        settings |= {"checkpoint": "checkpoints", "every": 4, "keep": 100}
    if "scaler" in options:
        settings |= {"scaler": scaler}
    trainer = DataParallel(
        crew, model, optimizers if "adam" in options else optimizers[0], observer=observe, **settings
    )
    kept = trainer.keep(sizes=[])
    trainer.local("saboteur")
    forward = torch.compile(model, mode="reduce-overhead", dynamic=False) if "compile" in options else model
    saboteur.watch(model.front[0].weight)
    for step in trainer.steps(1000):
        whole = kept.sizes.count(saboteur.world)
        if whole == saboteur.updates:
            break
        with step if "with" in options else nullcontext():
            kept.sizes.append(step.size)
            pairs = step.shard(batch_of(step.position))
            saboteur.begin(step, whole, pairs)
            loss = loss_of(forward, pairs.to(device()), step.position, options)
            scaler.scale(loss).backward()
            saboteur.after_backward()
            if "clip" in options:
                step.report(loss=loss)
                step.average()
                for each in optimizers:
                    scaler.unscale_(each)
                clip(model)
    ended = state_of(model)
report(state=ended, scale=scaler.get_scale(), replays=replays, plain=train_plainly(kept.sizes, options))
