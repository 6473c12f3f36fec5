"""The script `ddp.py` on coxless: kill a rank while it runs, and the job goes on.

coxless run --ranks 2 examples/port/with_coxless.py
"""

import os

import coxless.distributed as dist  # before torch
from coxless.distributed import DistributedDataParallel, DistributedSampler, TrainingLoader

# isort: split
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from tqdm import tqdm

EPOCHS = 6
BATCH = 32  # samples, on all ranks together
ACCUMULATE = 2  # batches for one update
TEST = 360  # images
CHECKPOINT = "checkpoint.pt"


def evaluate(model: nn.Module, loader: DataLoader) -> tuple[float, float]:
    """The loss and the accuracy on the test images of all ranks."""
    sums = torch.zeros(2)
    model.eval()
    with torch.no_grad():
        for x, y in loader:
            guess = model(x)
            sums[0] += nn.functional.cross_entropy(guess, y, reduction="sum")
            sums[1] += (guess.argmax(1) == y).sum()
    dist.all_reduce(sums)
    loss, accuracy = (sums / TEST).tolist()
    return loss, accuracy


def main() -> None:
    dist.init_process_group("gloo")
    pixels, digits = load_digits(return_X_y=True)
    images, labels = torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(digits)
    train, test = TensorDataset(images[TEST:], labels[TEST:]), TensorDataset(images[:TEST], labels[:TEST])
    sampler = DistributedSampler(train)
    loader = TrainingLoader(train, BATCH, sampler=sampler, drop_last=True, num_workers=2)
    test_loader = DataLoader(test, 90, sampler=DistributedSampler(test, shuffle=False))

    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(64, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = torch.optim.AdamW(net.parameters())
    updates = EPOCHS * len(loader) // ACCUMULATE
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.01, total_steps=updates)
    start = 0
    if os.path.exists(CHECKPOINT):
        saved = torch.load(CHECKPOINT)
        start = saved["epochs"]
        net.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        scheduler.load_state_dict(saved["scheduler"])
    model = DistributedDataParallel(net, optimizer, scheduler)

    for epoch in model.epochs(start, EPOCHS, loader):
        sampler.set_epoch(epoch)
        model.train()
        for number, (x, y) in enumerate(tqdm(loader, f"epoch {epoch}", disable=dist.get_rank() > 0), start=1):
            with torch.autocast("cpu", dtype=torch.bfloat16):
                loss = nn.functional.cross_entropy(model(x), y) / ACCUMULATE
            loss.backward()
            if number % ACCUMULATE == 0:
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                model.step()
                scheduler.step()
                optimizer.zero_grad()

        test_loss, accuracy = evaluate(model, test_loader)
        if dist.get_rank() == 0:
            print(f"epoch {epoch}: loss {test_loss:.4f}, {accuracy:.1%} right", flush=True)
            state = {
                "model": net.state_dict(),
                "optimizer": optimizer.state_dict(),
                "scheduler": scheduler.state_dict(),
            }
            torch.save({"epochs": epoch + 1, **state}, f"{CHECKPOINT}.new")
            os.replace(f"{CHECKPOINT}.new", CHECKPOINT)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
