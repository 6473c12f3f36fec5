"""Trains an engine for each of ENGINES side by side, since a start takes longer than the training."""

import os

import deepspeed
import torch
from deepspeed_on_cpu import config_of, digest, loss_of, network, outcome, samples, weights_of
from tests.impl.savepoints.scripts.strike import RANK, strike, track
from torch.utils.data import DataLoader, DistributedSampler

os.environ.setdefault("LOCAL_RANK", str(RANK))


def initialize(name, **given):
    model, config = network(), config_of(name) | {"gradient_accumulation_steps": 2}
    trained = [each for each in model.parameters() if each.requires_grad]
    groups = [{"params": trained[::2]}, {"params": trained[1::2], "weight_decay": 0.0}]
    if "bf16" in name:
        config["optimizer"] = {"type": "AdamW", "params": {"lr": 0.01, "torch_adam": True}}
        config["scheduler"] = {"type": "WarmupDecayLR", "params": {"warmup_num_steps": 5, "total_num_steps": 20}}
        return deepspeed.initialize(model=model, model_parameters=groups, config=config, **given)
    optimizer = torch.optim.AdamW(groups, lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.8)
    return deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config, **given)


if __name__ == "__main__":
    deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
    torch.manual_seed(0)
    data = samples(28 * torch.distributed.get_world_size())  # seven batches, so an accumulation spans two epochs
    names = os.environ["ENGINES"].split()
    teacher = deepspeed.initialize(model=network(), config=config_of("3-fp32"))[0]
    if len(names) == 1:
        engine, optimizer, loader, scheduler = initialize(names[0], training_data=data)
        engines, sampler = [engine], loader.data_sampler
        state = track(optimizer, engine, teacher, scheduler=scheduler, loader=loader)
    else:
        engines, sampler = [initialize(name)[0] for name in names], DistributedSampler(data)
        loader = DataLoader(data, 4, sampler=sampler)
        state = track(engines, teacher, loader)

    log = []
    for epoch in state.range(4):
        sampler.set_epoch(epoch)
        for batch in loader:
            with torch.no_grad():
                labels = batch["labels"] + teacher(batch["x"])
            for engine in engines:
                loss = loss_of(engine, batch["x"], labels)
                engine.backward(loss)
                engine.step()
                log.append((loss.item(), engine.get_lr(), float(engine.get_global_grad_norm() or 0)))
            strike(engines[0].micro_steps)

    weights = weights_of(engines[0])
    if "FOLDER" in os.environ and not RANK:
        torch.save(weights, os.path.join(os.environ["FOLDER"], "gathered.pt"))
    print("result", dict(zip(names, map(outcome, engines), strict=True)), digest(log))
    torch.distributed.destroy_process_group()
