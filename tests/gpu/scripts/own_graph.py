"""A loop on `DataParallel` replays a CUDA graph that the script has captured. Then plain torch makes the same updates.

GRAPH is `backward`, for the forward and the backward pass, or `step`, for those and the optimizer's step.
CAPTURED is `before` or `after` the trainer is made.
"""

import os

import torch
from classifier import BATCH, BUCKET_BYTES, Classifier, batch_of, optimizers_of, state_of, train_plainly
from harness import note, report
from workload import set_up

import coxless
from coxless.training import DataParallel

STEPS, OPTIONS = 8, ["no-momentum"]  # so that the optimizer needs no step before the capture


def capture():
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        model(pairs).backward()
    torch.cuda.current_stream().wait_stream(side)
    optimizer.zero_grad()
    with torch.cuda.graph(graph):
        model(pairs).backward()
        if os.environ["GRAPH"] == "step":
            optimizer.step()


set_up()
ranks, model, graph = int(os.environ["WORLD_SIZE"]), Classifier(OPTIONS), torch.cuda.CUDAGraph()
(optimizer,), pairs = optimizers_of(model, OPTIONS), batch_of(0)[: BATCH // ranks].cuda()
if os.environ["CAPTURED"] == "before":
    capture()
with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, model, optimizer, bucket_bytes=BUCKET_BYTES)
    if os.environ["CAPTURED"] == "after":
        capture()
    for step in trainer.steps(STEPS):
        note("step", position=step.position)
        pairs.copy_(step.shard(batch_of(step.position)))
        graph.replay()
report(state=state_of(model), plain=train_plainly([ranks] * STEPS, OPTIONS))
