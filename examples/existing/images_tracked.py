"""`images.py`, ported: it survives the loss of ranks.

coxless run --ranks 3 examples/existing/images_tracked.py
"""

import argparse
import os
import random
import shutil
from typing import Any

import coxless

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Subset

parser = argparse.ArgumentParser(description="Train a small convolutional network.")
parser.add_argument("-j", "--workers", default=1, type=int, help="processes that load, for each rank")
parser.add_argument("--epochs", default=3, type=int)
parser.add_argument("--start-epoch", default=0, type=int)
parser.add_argument("-b", "--batch-size", default=24, type=int, help="samples, on all ranks together")
parser.add_argument("--lr", default=0.1, type=float)
parser.add_argument("-p", "--print-freq", default=2, type=int, help="batches between two lines")
parser.add_argument("--resume", default="", help="a checkpoint to go on from")
parser.add_argument("--seed", default=0, type=int)
parser.add_argument("--dist-backend", default="gloo")

CLASSES = 4
best_acc1 = 0.0


def main() -> None:
    args = parser.parse_args()
    random.seed(args.seed)
    torch.manual_seed(args.seed)
    args.world_size = int(os.environ.get("WORLD_SIZE", "1"))
    args.distributed = "RANK" in os.environ
    main_worker(args)
    if args.distributed:
        dist.destroy_process_group()


def main_worker(args: argparse.Namespace) -> None:
    global best_acc1
    args.rank = int(os.environ.get("RANK", "0"))
    if args.distributed:
        dist.init_process_group(args.dist_backend, init_method="env://", world_size=args.world_size, rank=args.rank)
    model = nn.Sequential(
        nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Dropout(0.2), nn.Linear(8 * 36, CLASSES)
    )
    if args.distributed:
        args.batch_size = args.batch_size // args.world_size
        model = nn.parallel.DistributedDataParallel(model)
    criterion = nn.CrossEntropyLoss()
    optimizer = torch.optim.SGD(model.parameters(), args.lr, momentum=0.9, weight_decay=1e-4)
    scheduler = StepLR(optimizer, step_size=2, gamma=0.1)

    if args.resume and os.path.isfile(args.resume):
        checkpoint = torch.load(args.resume)
        args.start_epoch = checkpoint["epoch"]
        best_acc1 = checkpoint["best_acc1"]
        model.load_state_dict(checkpoint["state_dict"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        scheduler.load_state_dict(checkpoint["scheduler"])

    train_dataset, val_dataset = Patterns(range(118), augment=True), Patterns(range(118, 168), augment=False)
    train_sampler = DistributedSampler(train_dataset) if args.distributed else None
    val_sampler = DistributedSampler(val_dataset, shuffle=False, drop_last=True) if args.distributed else None
    train_loader = DataLoader(
        train_dataset, args.batch_size, shuffle=train_sampler is None, num_workers=args.workers, sampler=train_sampler
    )
    val_loader = DataLoader(val_dataset, args.batch_size, sampler=val_sampler)

    state = coxless.track(model, optimizer, scheduler, train_loader)
    for epoch in state.range(args.start_epoch, args.epochs):
        if train_sampler is not None:
            train_sampler.set_epoch(epoch)
        train(train_loader, model, criterion, optimizer, epoch, args)
        acc1 = validate(val_loader, model, criterion, args)
        scheduler.step()

        is_best = acc1 > best_acc1
        best_acc1 = max(acc1, best_acc1)
        if args.rank == 0:
            parts = {"state_dict": model, "optimizer": optimizer, "scheduler": scheduler}
            states = {name: part.state_dict() for name, part in parts.items()}
            save_checkpoint({"epoch": epoch + 1, "best_acc1": best_acc1, **states}, is_best)


def train(
    train_loader: DataLoader,
    model: nn.Module,
    criterion: nn.Module,
    optimizer: torch.optim.Optimizer,
    epoch: int,
    args: argparse.Namespace,
) -> None:
    losses, top1 = AverageMeter("Loss"), AverageMeter("Acc@1")
    progress = ProgressMeter(len(train_loader), [losses, top1], prefix=f"Epoch: [{epoch}]")
    model.train()
    for i, (images, target) in enumerate(train_loader):
        output = model(images)
        loss = criterion(output, target)
        losses.update(loss.item(), images.size(0))
        top1.update(accuracy(output, target), images.size(0))

        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if i % args.print_freq == 0 and args.rank == 0:
            progress.display(i + 1)


def validate(val_loader: DataLoader, model: nn.Module, criterion: nn.Module, args: argparse.Namespace) -> float:
    def run_validate(loader: DataLoader) -> None:
        with torch.no_grad():
            for images, target in loader:
                output = model(images)
                losses.update(criterion(output, target).item(), images.size(0))
                top1.update(accuracy(output, target), images.size(0))

    losses, top1 = AverageMeter("Loss"), AverageMeter("Acc@1")
    model.eval()
    run_validate(val_loader)
    if args.distributed:
        losses.all_reduce()
        top1.all_reduce()
    # What the sampler has dropped, each rank evaluates for itself.
    if dropped := range(len(val_loader.sampler) * args.world_size, len(val_loader.dataset)):
        run_validate(DataLoader(Subset(val_loader.dataset, dropped), args.batch_size))
    if args.rank == 0:
        print(f" * Loss {losses.avg:.6f} Acc@1 {top1.avg:.3f}", flush=True)
    return top1.avg


def save_checkpoint(state: dict[str, Any], is_best: bool, filename: str = "checkpoint.pth.tar") -> None:
    torch.save(state, filename)
    if is_best:
        shutil.copyfile(filename, "model_best.pth.tar")


def accuracy(output: Tensor, target: Tensor) -> float:
    """Return the top-1 accuracy of the logits in `output`, in percent."""
    return float(100 * (output.argmax(1) == target).float().mean())


class AverageMeter:
    """Tracks a metric's latest value and its running mean."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.val = self.avg = self.sum = self.count = 0.0

    def update(self, val: float, n: int) -> None:
        self.val = val
        self.sum += val * n
        self.count += n
        self.avg = self.sum / self.count

    def all_reduce(self) -> None:
        total = torch.tensor([self.sum, self.count])
        dist.all_reduce(total, dist.ReduceOp.SUM)
        self.sum, self.count = total.tolist()
        self.avg = self.sum / self.count

    def __str__(self) -> str:
        return f"{self.name} {self.val:.4f} ({self.avg:.4f})"


class ProgressMeter:
    """Prints a progress line: the batch number, and each metric's latest value and mean."""

    def __init__(self, batches: int, meters: list[AverageMeter], prefix: str) -> None:
        self.batches, self.meters, self.prefix = batches, meters, prefix

    def display(self, batch: int) -> None:
        print(f"{self.prefix}[{batch}/{self.batches}]", *self.meters, sep="\t", flush=True)


class Patterns(Dataset):  # type: ignore[misc]
    """A synthetic data set of 8x8 images, each a fixed pattern for its class plus random noise."""

    def __init__(self, numbers: range, *, augment: bool) -> None:
        self.numbers, self.augment = numbers, augment
        half = torch.randn(CLASSES, 3, 8, 8, generator=torch.Generator().manual_seed(1000))
        self.patterns = half + half.flip(-1)

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        number = self.numbers[index]
        noise = torch.randn(3, 8, 8, generator=torch.Generator().manual_seed(number))
        image = self.patterns[number % CLASSES] + 4 * noise
        if self.augment:
            image = (image.flip(-1) if random.random() < 0.5 else image) + torch.randn(3, 1, 1) / 10
        return image, number % CLASSES


if __name__ == "__main__":
    main()
