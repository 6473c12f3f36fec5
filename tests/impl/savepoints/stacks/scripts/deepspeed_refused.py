"""Prints why `track` refuses each of some engines."""

import deepspeed
import torch
from deepspeed.moe.layer import MoE
from deepspeed.pipe import PipelineModule
from deepspeed_on_cpu import config_of, network

import coxless

deepspeed.init_distributed("gloo", auto_mpi_discovery=False)


def engine_of(model, name):
    return deepspeed.initialize(model=model, optimizer=torch.optim.Adam(model.parameters()), config=config_of(name))[0]


for thing in (
    engine_of(network(), "2-fp32").optimizer,
    engine_of(MoE(4, torch.nn.Linear(4, 4), num_experts=2), "0-fp32"),
    engine_of(PipelineModule([torch.nn.Linear(4, 4)], num_stages=1), "0-fp32"),
):
    try:
        coxless.track(thing)
    except ValueError as error:
        print("refused:", error)
torch.distributed.destroy_process_group()
