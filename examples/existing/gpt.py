"""A language model on made-up text, laid out as nanoGPT's train.py, but in a function. `gpt_tracked.py` is its port.

torchrun --nproc-per-node 2 examples/existing/gpt.py
"""

import math
import os

import torch
from torch import Tensor, nn
from torch.distributed import destroy_process_group, init_process_group
from torch.nn.parallel import DistributedDataParallel

out_dir = "out"
eval_interval, eval_iters, log_interval = 6, 2, 3
total_accumulation_steps = 4  # micro-batches for one update, on all ranks together
batch_size, block_size, vocab_size = 4, 8, 16
n_embd, n_head, dropout = 16, 2, 0.1
learning_rate, min_lr, warmup_iters, max_iters = 2e-2, 2e-3, 4, 24
grad_clip = 1.0

text = torch.randint(1, 3, (2000,), generator=torch.Generator().manual_seed(0)).cumsum(0) % vocab_size
splits = {"train": text[:1800], "val": text[1800:]}


class GPT(nn.Module):  # type: ignore[misc]
    """A tiny GPT: one transformer block, with the token embedding's weights tied to the output layer."""

    def __init__(self) -> None:
        super().__init__()
        self.wte, self.wpe = nn.Embedding(vocab_size, n_embd), nn.Embedding(block_size, n_embd)
        self.drop = nn.Dropout(dropout)
        self.block = nn.TransformerEncoderLayer(n_embd, n_head, 4 * n_embd, dropout, batch_first=True, norm_first=True)
        self.ln_f = nn.LayerNorm(n_embd)
        self.lm_head = nn.Linear(n_embd, vocab_size, bias=False)
        self.wte.weight = self.lm_head.weight
        nn.init.normal_(self.wpe.weight, std=0.02)

    def forward(self, idx: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        x = self.drop(self.wte(idx) + self.wpe(torch.arange(block_size)))
        x = self.block(x, nn.Transformer.generate_square_subsequent_mask(block_size), is_causal=True)
        logits = self.lm_head(self.ln_f(x))
        return logits, nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def get_batch(split: str) -> tuple[Tensor, Tensor]:
    data = splits[split]
    ix = torch.randint(len(data) - block_size, (batch_size,))
    x = torch.stack([data[i : i + block_size] for i in ix])
    y = torch.stack([data[i + 1 : i + 1 + block_size] for i in ix])
    return x, y


def get_lr(it: int) -> float:
    """Return the learning rate for iteration `it`: a linear warm-up, and then a cosine decay."""
    if it < warmup_iters:
        return learning_rate * (it + 1) / (warmup_iters + 1)
    done = (it - warmup_iters) / (max_iters - warmup_iters)
    return min_lr + (1 + math.cos(math.pi * done)) / 2 * (learning_rate - min_lr)


def estimate_loss(model: nn.Module) -> dict[str, Tensor]:
    model.eval()
    with torch.no_grad():
        out = {split: torch.stack([model(*get_batch(split))[1] for _ in range(eval_iters)]).mean() for split in splits}
    model.train()
    return out


def main() -> None:
    ddp = int(os.environ.get("RANK", "-1")) != -1
    if ddp:
        init_process_group(backend="gloo")
    ddp_rank, ddp_world_size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    master_process = ddp_rank == 0
    gradient_accumulation_steps = total_accumulation_steps // ddp_world_size
    if master_process:
        os.makedirs(out_dir, exist_ok=True)
    torch.manual_seed(1337 + ddp_rank)

    iter_num = 0
    best_val_loss = 1e9
    model = raw_model = GPT()
    scaler = torch.amp.GradScaler("cpu", growth_interval=5)
    optimizer = torch.optim.AdamW(model.parameters(), lr=learning_rate, betas=(0.9, 0.95), weight_decay=0.1)
    if ddp:
        model = DistributedDataParallel(model)

    x, y = get_batch("train")
    while True:
        for param_group in optimizer.param_groups:
            param_group["lr"] = get_lr(iter_num)

        if iter_num % eval_interval == 0 and master_process:
            losses = estimate_loss(model)
            print(f"step {iter_num}: train loss {losses['train']:.6f}, val loss {losses['val']:.6f}", flush=True)
            if losses["val"] < best_val_loss:
                best_val_loss = losses["val"]
                if iter_num > 0:
                    checkpoint = {
                        "model": raw_model.state_dict(),
                        "optimizer": optimizer.state_dict(),
                        "scaler": scaler.state_dict(),
                        "iter_num": iter_num,
                        "best_val_loss": best_val_loss,
                    }
                    torch.save(checkpoint, os.path.join(out_dir, "ckpt.pt"))

        for micro_step in range(gradient_accumulation_steps):
            if ddp:
                model.require_backward_grad_sync = micro_step == gradient_accumulation_steps - 1
            with torch.autocast("cpu", dtype=torch.bfloat16):
                _, loss = model(x, y)
                loss = loss / gradient_accumulation_steps
            x, y = get_batch("train")  # fetched while a GPU would still compute
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), grad_clip)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad(set_to_none=True)

        if iter_num % log_interval == 0 and master_process:
            print(f"iter {iter_num}: loss {loss.item() * gradient_accumulation_steps:.6f}", flush=True)
        iter_num += 1
        if iter_num > max_iters:
            break

    if ddp:
        del model  # Torch's wrapper can deadlock if it outlives the group.
        destroy_process_group()


if __name__ == "__main__":
    main()
