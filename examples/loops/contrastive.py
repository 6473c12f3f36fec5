"""A contrastive loss with `DataParallel`, as in CLIP: each sample is compared with those of all ranks.

    coxless run --ranks 2 examples/loops/contrastive.py

Two encoders learn to match two views of a sample. When a rank dies, the others repeat the step with larger shares of
the batch, so the negatives stay the same.
"""

import coxless  # before torch
from coxless.training import DataParallel, batch_at

import torch
from torch import nn
from torch.nn.functional import cross_entropy, normalize

TEMPERATURE = 0.2

images = torch.randn(1000, 8, generator=torch.Generator().manual_seed(0))
texts = images.cumsum(dim=1).tanh()

torch.manual_seed(0)  # the same models on every rank
image_encoder, text_encoder = nn.Linear(8, 16), nn.Linear(8, 16)
optimizer = torch.optim.SGD([*image_encoder.parameters(), *text_encoder.parameters()], lr=0.2)

with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, [image_encoder, text_encoder], optimizer)
    for step in trainer.steps(40):
        with step:  # an all-gather has no result when a rank dies: the block is then exited, and the step repeated
            rows = step.shard(batch_at(step.position, samples=len(images), batch_size=45))
            all_images = step.all_gather(normalize(image_encoder(images[rows])))
            all_texts = step.all_gather(normalize(text_encoder(texts[rows])))
            logits, matches = all_images @ all_texts.T / TEMPERATURE, torch.arange(len(all_images))
            loss = (cross_entropy(logits, matches) + cross_entropy(logits.T, matches)) / 2
            loss.backward()
            step.report(loss=loss)
        if step.first and step.position > 0 and step.position % 10 == 0:
            print(f"{step.position} updates: loss {trainer.reported.mean('loss'):.3f}", flush=True)
