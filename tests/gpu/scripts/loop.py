"""Trains each of MODELS in one loop, side by side, since a start takes longer than the training."""

import os

import torch
import torch.distributed as dist
from harness import report, strike, track
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from workload import EPOCHS, Autoencoder, batch_size, device, samples, set_up, summary


def build(name):
    model = Autoencoder().to(device())
    if name == "two-devices":
        model.decoder.cuda(1 - torch.cuda.current_device())
    if not name.startswith("fsdp2"):
        return DistributedDataParallel(model)
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16 if name == "fsdp2-bf16" else None)
    fully_shard(model.encoder, mp_policy=policy)
    return fully_shard(model, mp_policy=policy)


def train():
    set_up()
    dist.init_process_group(os.environ.get("BACKEND") or dist.get_default_backend_for_device(device()))
    models = {name: build(name) for name in os.environ["MODELS"].split()}
    optimizers = [torch.optim.AdamW(model.parameters(), fused="16" in name or None) for name, model in models.items()]
    scalers = [torch.amp.GradScaler(device(), 2.0**8, growth_interval=4, enabled="fp16" in name) for name in models]
    data = samples()
    loader = DataLoader(data, batch_size(), sampler=DistributedSampler(data), num_workers=1, pin_memory=True)
    total = torch.zeros((), device=device())
    not_inferred = {"total": total} if os.environ.get("COXLESS_STATE") == "explicit" else {}
    state = track(*models.values(), *optimizers, *scalers, loader, step=0, **not_inferred)
    for epoch in state.range(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for batch in loader:
            strike(state.step)
            for (name, model), optimizer, scaler in zip(models.items(), optimizers, scalers, strict=True):
                with torch.autocast(device(), torch.float16, enabled="fp16" in name):
                    loss = model(batch.to(device(), non_blocking=True), state.step)
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                total += loss.detach().to(total.device)
            state.step += 1
    result = summary(models) | {"total": total.item(), "scales": [each.get_scale() for each in scalers]}
    dist.destroy_process_group()
    return result


if __name__ == "__main__":
    report(**train())
