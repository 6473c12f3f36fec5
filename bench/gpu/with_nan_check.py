"""Plain torch on one rank, which skips an update whose gradients are not finite. So it waits for the GPU once."""

from torch.nn.utils import get_total_norm

from bench.gpu.work import Updates, Work


def train(work: Work) -> Updates:
    while True:
        work.backward(work.forward(work.model))
        work.clip()
        if get_total_norm([each.grad for each in work.trained]).isfinite():
            work.optimizer.step()
        work.optimizer.zero_grad()
        yield 1
