"""A script that stops by itself when it gets a signal. FLAG says where its handler notes that."""

import os
import signal
import time
from pathlib import Path

import torch
from strike import finish, track
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Killer:
    stop = False

    def handle(self, number, frame):
        global stop
        print("handled")
        match os.environ["FLAG"]:
            case "attribute":
                self.stop = True
            case "global":
                stop = True
            case "list":
                received.append(number)
            case "tensor":
                flag.fill_(1)


if __name__ == "__main__":
    torch.manual_seed(0)
    torch.multiprocessing.set_start_method("fork")
    loader = DataLoader(TensorDataset(torch.randn(40, 4)), 4, num_workers=int(os.environ.get("WORKERS", 0)))
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    killer, stop, received, flag, step = Killer(), False, [], torch.zeros(1), 0
    state = track(model, optimizer, loader)
    for number in signal.SIGTERM, signal.SIGUSR1:
        signal.signal(number, killer.handle)
    for _ in state.range(4):
        for (inputs,) in loader:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            step += 1
            print("step", step, flush=True)
            if step == 12 and "SIGUSR1" in os.environ:
                signal.raise_signal(signal.SIGUSR1)
            if step >= 12 and "SLOW" in os.environ:
                Path(os.environ["FOLDER"], "slow").touch()
                time.sleep(0.3)
        if killer.stop or stop or received or flag.item():
            break
    finish(model, step=step)
