"""The models, each with a batch of random data. The ranks of a job share the batch."""

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

Loss = Callable[[nn.Module], Tensor]
"""Gets the model, or a wrapper around it."""
HEAD = 64
"""The width of an attention head."""


class Layer(nn.Module):  # type: ignore[misc]
    """A layer of GPT-2."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.inputs = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.output = nn.Linear(width, width)
        hidden = nn.Linear(width, 4 * width), nn.GELU("tanh"), nn.Linear(4 * width, width)
        self.perceptron = nn.Sequential(nn.LayerNorm(width), *hidden)

    def forward(self, stream: Tensor) -> Tensor:
        parts = self.inputs(stream).chunk(3, dim=-1)
        query, key, value = [part.unflatten(-1, (-1, HEAD)).transpose(1, 2) for part in parts]
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        stream = stream + self.output(attended.transpose(1, 2).reshape(stream.shape))
        return stream + self.perceptron(stream)


class Prediction(nn.Module):  # type: ignore[misc]
    """The end of GPT-2, with its loss."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width)

    def forward(self, stream: Tensor, embedding: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy((self.norm(stream) @ embedding.T).flatten(0, 1), targets.flatten())


class Gpt(nn.Module):  # type: ignore[misc]
    def __init__(self, depth: int, width: int, length: int, words: int) -> None:
        super().__init__()
        self.words = nn.Parameter(0.02 * torch.randn(words, width))
        self.places = nn.Parameter(0.02 * torch.randn(length, width))
        self.layers = nn.Sequential(*(Layer(width) for _ in range(depth)))
        self.prediction = Prediction(width)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        stream = self.layers(functional.embedding(tokens, self.words) + self.places)
        return self.prediction(stream, self.words, targets)

    def compile(self) -> None:
        """Compile part by part. That takes seconds, since the layers share one graph."""
        torch._dynamo.config.optimize_ddp = False  # else only DDP's graphs would be cut into smaller ones
        for part in (*self.layers, self.prediction):
            part.compile()


def gpt(depth: int, width: int, length: int, words: int, batch: int, ranks: int, tiny: bool) -> tuple[nn.Module, Loss]:
    if tiny:
        depth, width, length, words = 2, HEAD, 8, 256
    tokens, targets = torch.randint(words, (2, batch // ranks, length))
    return Gpt(depth, width, length, words), lambda model: model(tokens, targets)


def resnet(ranks: int, tiny: bool) -> tuple[nn.Module, Loss]:
    from torchvision.models import resnet18, resnet50  # type: ignore[import-not-found,import-untyped,unused-ignore]

    batch, side = (2, 32) if tiny else (128 // ranks, 224)
    images = torch.randn(batch, 3, side, side).to(memory_format=torch.channels_last)
    labels = torch.randint(1000, (batch,))
    network = (resnet18 if tiny else resnet50)().to(memory_format=torch.channels_last)
    return network, lambda model: functional.cross_entropy(model(images), labels)


def lora(ranks: int, tiny: bool) -> tuple[nn.Module, Loss]:
    """Adapters of rank 16 on all linear layers of a frozen Llama with 1.1 billion weights in bfloat16."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, LlamaConfig

    depth, width, length, words = (2, 256, 8, 256) if tiny else (16, 2048, 1024, 32_000)
    sizes = {"num_hidden_layers": depth, "hidden_size": width, "intermediate_size": 4 * width, "vocab_size": words}
    heads = {"num_attention_heads": width // HEAD, "num_key_value_heads": width // HEAD // 4}
    base = AutoModelForCausalLM.from_config(LlamaConfig(**sizes, **heads, use_cache=False), dtype=torch.bfloat16)
    tokens = torch.randint(words, (4 // ranks, length))
    network = get_peft_model(base, LoraConfig(r=16, target_modules="all-linear"))
    return network, lambda model: model(input_ids=tokens, labels=tokens).loss


def tiny_tensors(count: int, ranks: int, tiny: bool) -> tuple[nn.Module, Loss]:
    batch = torch.randn(4 // ranks, 4)
    return nn.Sequential(*(nn.Linear(4, 4) for _ in range(count // 2))), lambda model: model(batch).square().mean()


MODELS: dict[str, Callable[[int, bool], tuple[nn.Module, Loss]]] = {
    "300": partial(tiny_tensors, 300),
    "1000": partial(tiny_tensors, 1000),
    "gpt2": partial(gpt, 12, 768, 1024, 50_304, 16),
    "resnet50": resnet,
    "lora": lora,
    "gpt-small": partial(gpt, 6, 512, 64, 4096, 12),
    "gpt-large": partial(gpt, 24, 2048, 1024, 50_304, 8),
    "gpt-huge": partial(gpt, 31, 2560, 1024, 50_304, 2),
}
"""Each takes the number of ranks, and whether to be tiny."""
