"""The pieces of source code from which scripts are put together. Each is something that the manual offers."""

from typing import NamedTuple


class Feature(NamedTuple):
    """A part of the set-up, as its lines in each section of the script."""

    definitions: str = ""
    layers: str = ""
    forward: str = ""
    set_up: str = ""
    """Before the trainer is made."""
    option: str = ""
    """Of `DataParallel`."""
    state: str = ""
    """After the trainer is made."""
    needs: tuple[str, ...] = ()
    is_early: bool = False
    """Its set-up comes before that of the optimizer."""


class Code(NamedTuple):
    """One or more statements, and the features that they use. source.py fills in the names in braces."""

    text: str
    needs: tuple[str, ...] = ()


_AVERAGE = '''
class Average:
    """A moving average of the weights."""

    def __init__(self, model):
        self.parameters = list(model.parameters())
        self.weights = [each.detach().clone() for each in self.parameters]

    def update(self):
        for own, each in zip(self.weights, self.parameters):
            own.lerp_(each.detach(), 0.3)

    def swap(self, in_place=False):
        for number, (own, each) in enumerate(zip(self.weights, self.parameters)):
            if in_place:
                self.weights[number] = each.detach().clone()
                each.data.copy_(own)
            else:
                self.weights[number], each.data = each.data, own

    def state_dict(self):
        return {"weights": list(self.weights)}

    def load_state_dict(self, state):
        for own, each in zip(self.weights, state["weights"]):
            own.copy_(each)
'''
_NOISY = """
class NoisySGD(torch.optim.SGD):
    def step(self):
        super().step()
        for each in self.param_groups[0]["params"]:
            each.data += 0.01 * random.random() * torch.randn_like(each)
"""
_SCALED = '''
class Scaled(torch.Tensor):
    """Keeps its numbers in inner tensors, as the moments of a low-bit optimizer do."""

    def __new__(cls, digits, scale):
        own = cls._make_wrapper_subclass(cls, digits.shape, dtype=digits.dtype)
        own.digits, own.scale = digits, scale
        return own

    def __tensor_flatten__(self):
        return ["digits", "scale"], None

    @staticmethod
    def __tensor_unflatten__(inner, context, size, stride):
        return Scaled(inner["digits"], inner["scale"])

    @classmethod
    def __torch_dispatch__(cls, function, types, arguments, named=None):
        own, *others = arguments
        if function in (torch.ops.aten.detach.default, torch.ops.aten.clone.default):
            return Scaled(function(own.digits), function(own.scale))
        return function(own.digits * own.scale, *others, **(named or {}))


class ScaledSGD(torch.optim.SGD):
    def step(self):
        for group in self.param_groups:
            for each in (each for each in group["params"] if each.grad is not None):
                moment = self.state[each].get("moment", 0) * 0.5 + each.grad
                self.state[each]["moment"] = Scaled(moment / (scale := 1 + moment.abs().max()), scale)
                each.data -= group["lr"] * moment
'''
_STREAM = """
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return ((row,) for row in range(len(X)))
"""
_SCORE = """
def score(rows):
    return model(rows).sum(), rows.bincount(minlength=len(X))
"""
_CRITIC = """critic = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(2)).to(X.dtype)

def both(rows):
    return model(rows) + critic(X[rows]).tanh().mean((1, 2))
"""
_OBSERVER = """
def observer(event, iteration, details):
    if event == "applied":
        average.update()
"""

FEATURES = {
    "norm": Feature(layers="self.norm = nn.BatchNorm1d(2)", forward="h = self.norm(h)"),
    "counts": Feature(
        layers='self.register_buffer("counts", torch.zeros(3, dtype=torch.int64))',
        forward="self.counts += (rows % 3).bincount(minlength=3) * self.training",
    ),
    "cache": Feature(
        layers='self.register_buffer("cache", torch.zeros(1), persistent=False)',
        forward="if self.training:\n    self.cache = self.cache / 2 + h.detach().sum() / 10\nh = h + self.cache[0]",
    ),
    "table": Feature(layers='self.register_buffer("table", torch.zeros(1))', forward="h = h + self.table.mean()"),
    "dropout": Feature(layers="self.dropout = nn.Dropout(0.3)", forward="h = self.dropout(h)"),
    "python's random": Feature(forward="if self.training:\n    h = h * random.uniform(0.5, 1)"),
    "expert": Feature(
        layers="self.expert = nn.Linear(3, 3)",
        forward="if (chosen := rows % 4 == 0).any():\n    h = h + self.expert(h) * chosen.view(-1, 1, 1)",
    ),
    "unused": Feature(layers="self.unused = nn.Linear(2, 1)"),
    "teacher": Feature(
        layers="self.teacher = nn.Linear(3, 3).requires_grad_(False)", forward="h = h + self.teacher(h)"
    ),
    "tied": Feature(
        layers="self.tied = nn.Linear(3, 3)\nself.tied.weight = self.body.weight", forward="h = self.tied(h)"
    ),
    "embedding": Feature(
        layers="self.embedding = nn.Embedding(4, 3, padding_idx=0)", forward="h = h + self.embedding(rows % 4)[:, None]"
    ),
    "convolution": Feature(
        layers='self.convolution = nn.Conv2d(2, 2, (3, 1), padding="same").to(memory_format=torch.channels_last)',
        forward="h = h + self.convolution(h[..., None].contiguous(memory_format=torch.channels_last))[..., 0]",
    ),
    "temperature": Feature(layers="self.temperature = 1.0", forward="h = h * self.temperature"),
    "late": Feature(
        layers="self.late = nn.Linear(3, 3).requires_grad_(False)  # not in the optimizer yet",
        forward="h = h + self.late(h)",
    ),
    "pruned": Feature(
        "from torch.nn.utils import prune\n", layers="self.pruned = nn.Linear(3, 3)", forward="h = h + self.pruned(h)"
    ),
    "added": Feature(layers="self.added = nn.Sequential()", forward="h = self.added(h)"),
    "critic": Feature(set_up=_CRITIC, is_early=True),
    "twin": Feature(
        set_up="twin = Model().to(X.dtype).requires_grad_(False).eval()\n{shard twin}",
        state='trainer.register("twin", twin)',
    ),
    "targets": Feature("TARGETS = torch.where(torch.arange(3) <= torch.arange(len(X))[:, None] % 2, 1, -100)\n"),
    "loose": Feature(
        layers="self.loose = [nn.Parameter(torch.ones((), dtype=X.dtype))]  # in no state_dict",
        forward="h = h * self.loose[0]",
    ),
    "own seeds": Feature(set_up="torch.manual_seed(1 + job.rank)\nrandom.seed(1 + job.rank)"),
    "scaler": Feature(
        set_up='scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)', option="scaler=scaler"
    ),
    "buckets": Feature(option="bucket_bytes=64"),
    "float32": Feature(option="reduce_dtype=torch.float32"),
    "comparisons": Feature(option="compare_every=2"),
    "nccl": Feature(option="backend=job.nccl"),
    "checkpoints": Feature(option="checkpoint=job.folder, every={every}"),
    "average": Feature(_AVERAGE, set_up="average = Average(model)", state='trainer.register("average", average)'),
    "observer": Feature(set_up=_OBSERVER, option="observer=observer", needs=("average",)),
    "kept": Feature(state="kept = trainer.keep(total=0.0, log=[], counts=torch.zeros(2))"),
    "own gradients": Feature(option="allow_gradient_changes=True"),
    "timer": Feature(state='spent = 0.0\ntrainer.local("spent")'),
    "score": Feature(set_up=_SCORE),
}
"""In the order of their lines."""
_OF_STATEMENTS = (
    *("table", "temperature", "late", "pruned", "added", "twin", "targets", "average", "kept", "score", "timer"),
    "own gradients",
)
OPTIONAL = tuple(name for name in FEATURES if name not in _OF_STATEMENTS)
"""The features that make sense without a statement that uses them."""

PRECISIONS = {
    "float64": ("float64", ""),
    "float32": ("float32", ""),
    "bfloat16": ("bfloat16", ""),
    "float32 gradients": ("bfloat16", "for each in model.parameters():\n    each.grad_dtype = torch.float32"),
}
"""For each the type of the model, and its set-up."""
_ALL = "{parameters}"
OPTIMIZERS = {
    "sgd": Feature(set_up=f"optimizer = torch.optim.SGD({_ALL}, lr=0.02, momentum=0.5)"),
    "adam": Feature(set_up=f"optimizer = torch.optim.AdamW({_ALL}, lr=0.02, eps=0.01)"),
    "fused": Feature(set_up=f"optimizer = torch.optim.AdamW({_ALL}, lr=0.02, eps=0.01, fused=True)"),
    "noisy": Feature(_NOISY, set_up=f"optimizer = NoisySGD({_ALL}, lr=0.02)"),
    "scaled": Feature(_SCALED, set_up=f"optimizer = ScaledSGD({_ALL}, lr=0.02)"),
    "two": Feature(
        set_up=f"weight, bias, *others = {_ALL}\n"
        "optimizer = torch.optim.AdamW(others, lr=0.02, eps=0.01)\n"
        'second = torch.optim.SGD([{"params": [weight]}, {"params": [bias]}], lr=0.02, momentum=0.5)'
    ),
}
SCHEDULERS = {
    "none": "",
    "steps": "torch.optim.lr_scheduler.StepLR({}, 2, 0.7)",
    "plateau": "torch.optim.lr_scheduler.ReduceLROnPlateau({}, factor=0.7, patience=0)",
    "function": "torch.optim.lr_scheduler.LambdaLR({}, lambda position: 0.9**position)",
}
_LOADED = "(rows,) = batches(step) or (torch.arange(0),)"
LOADERS = {
    "batch_at": (Feature(), "rows = step.shard(batch_at(step.position, samples=len(X), batch_size=BATCH))"),
    "dataset": (
        Feature(set_up="batches = Batches(torch.utils.data.TensorDataset(torch.arange(len(X))), batch_size=BATCH)"),
        _LOADED,
    ),
    "list": (Feature(set_up="batches = Batches([(row,) for row in range(len(X))], batch_size=BATCH)"), _LOADED),
    "stream": (Feature(_STREAM, set_up="batches = Batches(Stream(), batch_size=BATCH)"), _LOADED),
}
"""For each its set-up, and the line that takes a rank's rows."""

MEAN = "loss = {model}(rows).mean()"
REST = "\n{backward}\n{report}"
PIECE = "\n    {backward}\n    {report}"
TOKENS = "(TARGETS[rows] >= 0).sum()"
TOKEN_MEAN = "loss = nn.functional.cross_entropy({model}(rows)[:, None, None] * X[rows], TARGETS[rows])"
CLASS_MEAN = (
    "loss = nn.functional.cross_entropy({model}(rows)[:, None] * X[rows, 0], rows % 3, torch.arange(1, 4).to(X))"
)
_MASKED = "loss = ({model}(rows) * (rows % 3)).sum() / (rows % 3).sum()  # a row has 0 to 2 tokens"
PASSES = {
    "plain": Code(MEAN + REST),
    "twice": Code(f"for _ in range(2):\n    {MEAN}{PIECE}"),
    "sometimes twice": Code(f"for _ in range(1 + (step.position % 4 == 3)):\n    {MEAN}{PIECE}"),
    "micro-batches": Code(f"for rows in step.micro_batches(rows, 2):\n    {MEAN}{PIECE}"),
    "tokens": Code(f"step.weight = int((rows % 3).sum())\n{_MASKED}{REST}"),
    "micro-batches of tokens": Code(
        f"for rows in step.micro_batches(rows, 2, weight=lambda rows: (rows % 3).sum()):\n    {_MASKED}{PIECE}"
    ),
    "ignored targets": Code(f"step.weight = int({TOKENS})\n{TOKEN_MEAN}{REST}", ("targets",)),
    "micro-batches with ignored targets": Code(
        f"for rows in step.micro_batches(rows, 2, weight=lambda rows: {TOKENS}):\n    {TOKEN_MEAN}{PIECE}", ("targets",)
    ),
    "class weights": Code(f"step.weight = int((1 + rows % 3).sum())\n{CLASS_MEAN}{REST}"),
    "own clip": Code(f"{MEAN}{REST}\ntorch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)", ("own gradients",)),
    "gather": Code("loss = step.all_gather({model}(rows)).logsumexp(0)" + REST),
    "out of memory": Code(MEAN + "\nif (step.index, step.position % 3) != (1, 2):\n    {backward}\n{report}"),
    "nan": Code(f"{MEAN} * (torch.nan if step.position % 4 == 2 and not step.index else 1){REST}"),
    "skipped batch": Code(f"{MEAN}\nif step.position % 3 == 2:\n    step.weight = 0{REST}"),
    "continue": Code(f"if step.position % 3 == 2:\n    step.weight = 0\n    continue\n{MEAN}{REST}"),
    "continue alone": Code(f"if len(rows) < 2 and step.index:\n    continue\n{MEAN}{REST}"),
}
"""The forward and backward passes of a step."""

_EVALUATE = "kept.total += trainer.evaluate(score, torch.arange(len(X)), batch_size=4)[0]"
_ONCE = "trainer.once(model.state_dict)"
CALLS = {
    "evaluate": Code(_EVALUATE, ("kept", "score")),
    "once": Code(_ONCE),
    "evaluate the average": Code(f"average.swap()\n{_EVALUATE}\naverage.swap()", ("average", "kept", "score")),
    "save the average": Code(f"average.swap(in_place=True)\n{_ONCE}\naverage.swap(in_place=True)", ("average",)),
    "evaluate the twin": Code(
        "kept.total += trainer.evaluate(lambda rows: (twin(rows).sum(),), torch.arange(len(X)), batch_size=4)[0]",
        ("twin", "kept"),
    ),
    "save in eval mode": Code(f"model.head.eval()\n{_ONCE}\nmodel.head.train()"),
}
CHANGES = {
    "keep": Code("kept.total += 1\nkept.log.append(step.position)\nkept.counts += 1", ("kept",)),
    "lower the rate": Code('optimizer.param_groups[0]["lr"] *= 0.8'),
    "shrink the weights": Code("model.head.weight.data *= 0.9"),
    "update the average": Code("average.update()", ("average",)),
    "update the teacher": Code("model.teacher.weight.lerp_(model.body.weight.detach(), 0.2)", ("teacher",)),
    "grow a buffer": Code("model.table = torch.cat((model.table, model.table[-1:] + 0.1))", ("table",)),
    "update the twin": Code(
        "twin.body.bias.lerp_(model.body.bias.detach(), 0.3)\ntwin.head.bias.lerp_(model.head.bias.detach(), 0.3)",
        ("twin",),
    ),
    "count the time": Code("spent += 1 + job.rank", ("timer",)),
    "cool down": Code("model.temperature *= 0.9", ("temperature",)),
    "forget the moments": Code(
        "if optimizer.state.pop(model.head.bias, None) is None:\n    optimizer.state.pop(model.head.weight, None)"
    ),
    "halve the moments": Code(
        "for name, moment in list(optimizer.state.get(model.head.weight, {}).items()):\n"
        "    optimizer.state[model.head.weight][name] = moment / 2 if moment.dim() else moment"
    ),
    "read the state": Code("trainer.state_dict()"),
}
BEFORE = {
    **CALLS,
    **CHANGES,
    "freeze the norm": Code("model.norm.eval()", ("norm",)),
    "switch dropout": Code("model.dropout.train(not model.dropout.training)", ("dropout",)),
    "freeze a layer": Code("model.body.requires_grad_(step.position % 4 < 2)"),
    "switch a layer": Code("model.body.requires_grad_(not model.body.bias.requires_grad)"),
    "add a group": Code(
        'if "thawed" not in kept.log:\n    kept.log.append("thawed")\n'
        '    optimizer.add_param_group({"params": model.late.requires_grad_().parameters(), "lr": 0.01})\n'
        "    {schedule the group}",
        ("late", "kept"),
    ),
}
"""What a loop body does before its forward pass."""
AFTER = {
    "clip": Code("{unscale}\ntorch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)"),
    "add noise": Code("if model.head.bias.grad is not None:\n    model.head.bias.grad += torch.randn(())"),
    "sum": Code("kept.total += trainer.sum(int(rows.sum()))", ("kept",)),
    "mean": Code("kept.total += trainer.mean(float(rows.sum()), weight=1 + len(rows))", ("kept",)),
    "sum a buffer": Code(
        "if (total := trainer.all_reduce(model.counts)) is not None:\n    model.counts.copy_(total % 7)", ("counts",)
    ),
    "count again": Code("model.counts[0] += step.index % 2", ("counts",)),
    "log a gradient": Code('if not step.failed:\n    job.logs("a gradient", model.head.bias.grad)'),
    "first saves": Code('if step.first:\n    job.compare("the file of the first rank", model.state_dict())'),
    **CALLS,
    **CHANGES,
}
"""What it does after `step.average()`."""
WAITING = ("sum", "mean")
"""Those that need every rank, unless they stand in `with step:`."""
BETWEEN = {
    **CALLS,
    "mean": Code("kept.total += trainer.mean(model.head.bias.item(), weight=2)", ("kept",)),
    "shrink the weights": CHANGES["shrink the weights"],
    "prune": Code('prune.l1_unstructured(model.pruned, "weight", 2)', ("pruned",)),
    "add a layer": Code(
        "model.added.append(nn.PReLU(2, dtype=X.dtype))\n"
        'optimizer.add_param_group({"params": model.added[-1].parameters(), "lr": 0.01})\n{schedule the group}',
        ("added",),
    ),
}
"""What a script does after a loop."""
CONDITIONS = ("", "step.position % 2 == 0", "step.position % 3 == 1")
NOT_SHARDED = frozenset(
    (
        *("scaler", "loose", "gather"),  # refused
        "always fail",  # an error ends the replica
        *("convolution", "critic", "add a group", "prune", "add a layer"),  # not given to `fully_shard`
        *("fused", "scaled", "own clip", "log a gradient"),  # not for DTensors either
        *("expert", "out of memory", "continue alone"),  # the ranks of a replica would make different passes
        *("noisy", "observer", "update the average", "evaluate the average", "save the average"),  # not for DTensors
    )
)
"""The words above that a script with a sharded model cannot have."""


class Mistake(NamedTuple):
    """The end of a loop body that breaks a rule, and the error that has to end the job."""

    text: str
    error: str
    saying: str
    with_step: bool = False


MISTAKES = {
    "diverge": Mistake("model.head.bias.data += step.index", "DivergedError", "head.bias"),
    "nan weights": Mistake("model.head.bias.data.fill_(torch.nan)", "NoProgressError", "NaN"),
    "own step": Mistake("optimizer.step()", "LoopRuleError", "leave that out"),
    "sum too early": Mistake("trainer.sum(1)", "RuntimeError", "step.average() first"),
    "freeze on one rank": Mistake("model.head.bias.requires_grad_(job.rank != 1)", "StateMismatchError", "head.bias"),
    "another loop": Mistake("step.positions = 1 + (job.rank == 1)", "StateMismatchError", "2 batches"),
    "always fail": Mistake("raise OSError('a bad sample')", "AttemptsFailedError", "a bad sample", with_step=True),
}
