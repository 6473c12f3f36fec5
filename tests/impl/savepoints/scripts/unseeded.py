"""A set-up that draws from each global generator without a seed, and prints what it has got."""

import json
import os
import random

import numpy as np
import torch
from strike import strike

import coxless

if os.environ.get("OWN_SEED"):
    torch.manual_seed(5)
DRAWN = [hash("label"), random.random(), np.random.rand(), torch.rand(()).item()]


def train():
    weight = torch.nn.Linear(1, 1)
    built = weight.bias.item()
    for step in coxless.track(weight).range(int(os.environ.get("STEPS", 3))):
        strike(step)
        print("drawn", json.dumps([*DRAWN, built]))
        print("step", step)


train()
