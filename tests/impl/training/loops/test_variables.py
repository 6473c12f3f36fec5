"""A loop that carries state in its own variables is refused before an update, and a sound one is not."""

import linecache
import re
from itertools import count
from textwrap import dedent, indent

import pytest
import torch
from torch.distributed import HashStore

import coxless
from coxless.errors import LoopRuleError
from coxless.training import DataParallel
from tests.impl.training.loops.returning import assert_close, dies, job
from tests.impl.training.ranks import TIMEOUT, build_with_sgd, loss_of, plainly_trained, rows_at

STEPS = 6
HEAD = """\
import argparse, collections, copy, io, itertools, logging, random, time
import numpy as np, torch
from tqdm import tqdm
from coxless.training import generator

class Meter:
    def __init__(self):
        self.reset()
    def reset(self):
        self.total, self.count = 0, 0
    def update(self, value):
        self.total += value
        self.count += 1
    @property
    def mean(self):
        return self.total / self.count

def use(*values):
    repr(values)

def learn(step):
    loss = loss_of(model, step.shard(rows_at(step.position)))
    loss.backward()
    return loss.item()
"""
LATE = "if step.position == 10_000: "
numbers = count()


def run(text, *, source=True):
    """Returns the number of updates that a script makes, and the message of its refusal."""
    model, optimizer = build_with_sgd(0)
    file, text = f"<script {next(numbers)}>", HEAD + dedent(text)
    if source:
        linecache.cache[file] = len(text), None, text.splitlines(keepends=True), file
    names = {"__name__": "script", "model": model, "optimizer": optimizer, "loss_of": loss_of, "rows_at": rows_at}
    try:
        with coxless.join(HashStore(), rank=0, world_size=1) as crew:
            trainer = DataParallel(crew, model, optimizer)
            exec(compile(text, file, "exec"), names | {"trainer": trainer})
    except LoopRuleError as error:
        return trainer.position, str(error)
    return trainer.position, ""


def script(set_up, body, *, in_function=False):
    text = f"{set_up}\nfor step in trainer.steps({STEPS}):\n    learn(step)\n{indent(body, '    ')}\n"
    return f"def train():\n{indent(text, '    ')}train()\n" if in_function else text


def named(message):
    return set(re.findall(r"^  (\S+): ", message, re.MULTILINE))


CARRIED = [
    ("best", "best = 9", f"{LATE}best = min(best, 1)"),
    ("total", "total = 0", "total += 1"),
    ("t0", "t0 = time.time()", "t1 = time.time(); use(t1 - t0); t0 = t1"),
    ("hidden", "", "if step.position == 0: hidden = 1\nhidden = hidden * 2"),
    ("scale", "", "if step.position % 4 == 0: scale = step.position\nuse(scale)"),
    ("scale", "scale = 1", f"{LATE}scale = 0.1\nif step.position > 5: use(scale)"),
    ("args.steps", "args = argparse.Namespace(steps=0)", f"{LATE}args.steps += 1"),
    ("counts", "counts = {'n': 0}", f"{LATE}counts['n'] += 1"),
    ("counts", "counts = collections.Counter()", f"{LATE}counts[step.position % 2] += 1"),
    ("calls", "def tick():\n    global calls\n    calls += 1", f"{LATE}tick()"),
    ("meter.total meter.count", "meter = Meter()", f"{LATE}meter.update(1)"),
    ("m.total m.count", "class M(Meter):\n    def add(self): super().update(1)\nm = M()", f"{LATE}m.add()"),
    ("model.rng", "model.rng = torch.Generator()", f"{LATE}torch.rand(1, generator=model.rng)"),
    ("meters", "meters = [Meter(), Meter()]", "for each in meters: each.update(1)"),
    ("seen", "def note(x, seen=[]):\n    seen.append(x)\n    return len(seen)", "note(1)"),
    ("rng", "rng = torch.Generator()", f"{LATE}torch.rand(1, generator=rng)"),
    ("rng", "rng = random.Random(0)", f"{LATE}rng.random()"),
    ("rng", "rng = np.random.default_rng(0)", f"{LATE}rng.integers(3)"),
    ("rng", "rng = np.random.RandomState(0)\ndef draw(g): return g.rand()", f"{LATE}draw(rng)"),
    ("draw", "draw = random.Random(0).random", f"{LATE}draw()"),
    ("items", "items = iter(torch.utils.data.DataLoader(range(9)))", "next(items)"),
    ("items", "items = itertools.cycle([1, 2])", f"{LATE}next(items)"),
    ("items", "items = (each for each in range(9))", "for each in items: break"),
    ("file", "file = io.BufferedReader(io.BytesIO(bytes(99)))", "file.read(1)"),
    ("window", "window = collections.deque(maxlen=3)", "window.append(1); use(sum(window))"),
    ("queue", "queue = [1] * 99", f"{LATE}queue.pop()"),
    ("order", "order = np.arange(9)", f"{LATE}np.random.shuffle(order)\nuse(order[0])"),
    ("running", "running = torch.zeros(())", f"{LATE}running.add_(1)"),
    ("bank", "bank = torch.zeros(9, 2)", "use(bank.sum()); bank[step.position] = 1"),
    (
        "ema",
        "ema = copy.deepcopy(model)",
        "for e, p in zip(ema.parameters(), model.parameters()): e.data.lerp_(p, 0.1)",
    ),
    ("ema", "ema = torch.optim.swa_utils.AveragedModel(model)", f"{LATE}ema.update_parameters(model)"),
    (
        "target",
        "target = copy.deepcopy(model)",
        f"{LATE}target.load_state_dict(model.state_dict())\ntarget(torch.ones(6))",
    ),
    ("inner", "inner = torch.optim.Adam([torch.zeros(1, requires_grad=True)])", f"{LATE}inner.step()"),
    ("late", "kept = trainer.keep(log=None); kept.log = late = []", "late.append(1)"),
    ("args.n", "args = argparse.Namespace(n=0)", "setattr(args, 'n', args.n + 1)"),
    ("weights", "weights = [torch.zeros(99)]", "torch._foreach_add_(weights, 1)"),
]
SOUND = [
    ("loss = rows = 3", "rows = step.position\nloss = rows + 1\nuse(loss)"),
    ("", "if step.position % 2: norm = 1\nuse(3)\nif step.first and step.position % 2: use(norm)"),
    ("", "if step.position % 2 == 0: score = 1\nif step.position % 4 == 0: use(score)"),
    ("x = 0", "if step.position % 2: x = 1\nelif step.position: x = 2\nelse: continue\nuse(x)"),
    ("mode = 'b'; x = 0", "if mode == 'a': x = 1\nelif mode == 'b': x = 2\nuse(x)"),
    ("ema = None; n = 0", "if ema is not None: n += 1"),
    ("loss = 0", "for piece in rows_at(0).split(5): loss = piece.sum()\nuse(loss)"),
    ("", "for i in range(3):\n    if i: use(last)\n    last = i"),
    ("x = 0", "try:\n    with torch.no_grad(): x = step.position\nexcept ValueError: x = 1\nuse(x)"),
    ("x = y = 0", "use([x for x in range(3)], lambda y: y)\nx = y = step.position"),
    ("log = []; by_name = collections.defaultdict(list)", "log.append(1); log += [2]; by_name['a'].append(2)"),
    ("log = {}", "log[step.position] = 1; log.setdefault('all', []).append(2)"),
    ("row = {}", "row['step'] = step.position; use(row)"),
    ("args = argparse.Namespace(lr=1)", "args.lr = 1 / (1 + step.position); use(args)"),
    ("buffer = torch.zeros(3)", "buffer.copy_(torch.rand(3)); buffer.mul_(2); use(buffer)"),
    ("buffer = torch.zeros(3)", "buffer[:2] = step.position; use(buffer[:2])"),
    ("data = torch.ones(50, 2)", "data[rows_at(0)].mul_(2)"),
    ("rng = torch.Generator()", "rng.manual_seed(step.position); torch.rand(1, generator=rng)"),
    ("from random import random as draw", "draw(); np.random.rand(); torch.rand(1, generator=generator(0, 1))"),
    ("meter = Meter()", "meter.reset(); meter.update(step.position); use(meter.mean)"),
    ("meter = Meter()", "meter.update(step.position); use(meter.mean); meter.reset()"),
    (
        "out = io.StringIO(); bar = tqdm(file=out); log = logging.getLogger()",
        "print(1, file=out); bar.update(); log.debug('')",
    ),
    ("weights = list(model.parameters()); view = model[0].weight.data", "use(weights); view.clamp_(-1, 1)"),
    ("group = optimizer.param_groups[0]", "group['lr'] *= 0.9"),
    ("log = []; kept = trainer.keep(log=log, n=0)", "log += [len(log)]; kept.n += 1"),
    ("ema = torch.optim.swa_utils.AveragedModel(model); trainer.register('ema', ema)", "ema.update_parameters(model)"),
    ("outer = torch.nn.Sequential(model)", "outer.load_state_dict(outer.state_dict()); outer(torch.ones(6))"),
    ("odd = [torch.eye(2).to_sparse(), torch.eye(3).t(), torch.nn.LazyLinear(1), np.zeros(0)]", "len(odd[::2])"),
    ("own = argparse.Namespace(sum=torch.zeros(2)); trainer.keep(sum=own.sum)", "own.sum += 1"),
    ("config = {'rate': 1}; log = []", "use(config['rate']); config['last'] = 2; log.append(1) if step.first else 0"),
    ("log = []", "step.average(); trainer.once(log.append, 1)"),
    ("teacher = copy.deepcopy(model)", "teacher.eval(); use(teacher(torch.ones(6)))"),
    (
        "seen = {}\ndef hook(*io): seen['x'] = io[2]\nmodel[0].register_forward_hook(hook)",
        "model(torch.ones(6)); use(seen['x'])",
    ),
    ("t0 = 0; meter = Meter(); trainer.local('t0', 'meter')", "t0 += 1; meter.update(1)"),
    ("args = argparse.Namespace(n=0); trainer.local('args.n')", "args.n += 1; use(args)"),
]


@pytest.mark.parametrize(("names", "set_up", "body"), CARRIED)
def test_a_carried_variable_is_refused_before_any_update(names, set_up, body):
    position, message = run(script(set_up, body, in_function=len(body) % 2))
    assert (position, named(message)) == (0, set(names.split()))


@pytest.mark.parametrize(("set_up", "body"), SOUND)
def test_a_sound_loop_is_not_refused(set_up, body):
    assert run(script(set_up, body, in_function=len(body) % 2)) == (STEPS, "")


def test_the_refusal_names_all_variables_with_their_lines_and_both_ways_out():
    _, message = run(script("best = total = 0", "total += 1\nbest = max(best, total)"))
    line = HEAD.count("\n") + 4
    assert re.search(rf"total: changed at <script \d+>:{line}\n  best: changed at <script \d+>:{line + 1}\n", message)
    assert "trainer.keep()" in message
    assert message.endswith('trainer.local("total", "best")')


LOOPS = {
    "a bar": "for step in tqdm(trainer.steps(6), disable=False, file=io.StringIO()):\n    learn(step); {}",
    "turns": "for step in trainer.turns(6):\n    if step is not None: learn(step)\n    else: {}",
    "while": "steps = iter(trainer.steps(6))\nwhile step := next(steps, None):\n    learn(step); {}",
    "a first next": "it = trainer.steps(6); step = next(it)\nwhile step:\n    learn(step); {}; step = next(it, None)",
    "a getter": "it = trainer.steps(6)\ndef get(): return next(it, None)\nwhile step := get():\n    learn(step); {}",
    "in a wrapper": "def f(n=0):\n    for s in trainer.steps(6):\n        yield s; {}\nfor s in f(): learn(s)",
    "around a wrapper": "def steps(): yield from trainer.steps(6)\nfor step in steps():\n    learn(step); {}",
    "epochs": "for epoch in range(3):\n    for step in trainer.steps(2 * epoch + 2):\n        learn(step); {}",
    "a comprehension": "def body(step):\n    global n\n    learn(step); {}\n[body(step) for step in trainer.steps(6)]",
    "a closure": "def f(n=0):\n    def g():\n        nonlocal n; {}\n    for s in trainer.steps(6): learn(s); g()\nf()",
}


@pytest.mark.parametrize("form", LOOPS)
def test_each_form_of_loop_is_read(form):
    assert run("n = 0\n" + LOOPS[form].format("n = trainer.position; use(n)")) == (STEPS, "")
    position, message = run("n = 0\n" + LOOPS[form].format("n += 1"))
    assert named(message) == {"n"}
    assert position == (form == "a first next")


@pytest.mark.parametrize(
    "head", ["i, step in enumerate(trainer.steps(6))", "step, i in zip(trainer.steps(6), range(9))"]
)
def test_what_the_head_counts_besides_the_steps_is_refused_if_the_body_reads_it(head):
    assert run(f"for {head}: learn(step)") == (STEPS, "")
    position, message = run(f"for {head}: learn(step); use(i)")
    assert (position, named(message)) == (0, {"i"})


@pytest.mark.parametrize(
    ("first", "between", "refused"),
    [
        ("x = step.position + 1", "", True),
        ("log.append(1)", "", True),
        ("x = step.position; break", "", True),
        ("x = 2; log.append(1)", "x = 2; log.clear()", False),
    ],
)
def test_a_loop_must_not_read_what_an_earlier_one_has_left(first, between, refused):
    loops = f"for step in trainer.steps(2): learn(step); {first}\n{between}\n"
    position, message = run(f"x, log = 0.5, []\n{loops}for step in trainer.steps(4): learn(step); use(x, log)")
    assert ("by an earlier loop" in message, position == 4) == (refused, not refused)


@pytest.mark.parametrize(
    ("name", "set_up", "body", "position"),
    [
        ("n", "n = 0", "n += 1", 0),
        ("best", "best = 9", "if step.position == 2: best = 1", 2),
        ("rng", "rng = random.Random(0)", "if step.position == 1: rng.random()", 1),
        ("items", "items = (each for each in range(9))", "next(items)", 0),
        ("meter.total meter.count", "meter = Meter()", "meter.update(1)", 0),
    ],
)
@pytest.mark.parametrize("in_function", [False, True])
def test_without_source_the_first_change_is_refused(name, set_up, body, position, in_function):
    made, message = run(script(set_up, body, in_function=in_function), source=False)
    assert (made, named(message)) == (position, set(name.split()))


def test_without_source_temporaries_pass_in_each_epoch():
    text = (
        "for epoch in range(3):\n    for step in trainer.steps(2 * epoch + 2):\n        loss = learn(step); use(loss)"
    )
    assert run(text, source=False) == (STEPS, "")


def test_a_late_change_that_the_source_hides_is_refused_before_a_repeated_step_is_committed():
    body = "with step:\n    if step.position == 4: setattr(args, 'n', args.n + 1); assert args.n > 1"
    position, message = run(script("args = argparse.Namespace(n=0)", body))
    assert (position, named(message)) == (4, {"args.n"})


def test_a_flag_that_a_signal_handler_sets_may_be_reported():
    set_up = "import signal\nstop = False\ndef handle(*_):\n    global stop\n    stop = True\n"
    set_up += "old = signal.signal(signal.SIGUSR1, handle)"
    body = "if trainer.reported.any('stop'): break\nsignal.raise_signal(signal.SIGUSR1)\nstep.report(stop=stop)"
    assert run(script(set_up, body) + "signal.signal(signal.SIGUSR1, old)") == (1, "")


def test_an_average_that_the_observer_updates_has_to_be_registered():
    def script(crew, *, registers):
        def follow(event, *_):
            if event == "applied":
                ema.update_parameters(model)

        model, optimizer = build_with_sgd(0)
        ema = torch.optim.swa_utils.AveragedModel(model)
        trainer = DataParallel(crew, model, optimizer, observer=follow)
        if registers:
            trainer.register("ema", ema)
        for step in trainer.steps(2):
            loss_of(model, step.shard(rows_at(step.position))).backward()
        return int(ema.n_averaged)

    with coxless.join(HashStore(), rank=0, world_size=1) as crew:
        assert script(crew, registers=True) == 2
    with pytest.raises(LoopRuleError, match="ema: changed"), coxless.join(HashStore(), rank=0, world_size=1) as crew:
        script(crew, registers=False)


@pytest.mark.parametrize(
    ("name", "error"), [(0.0, TypeError), (["a"], TypeError), ("a, b", ValueError), ("", ValueError)]
)
def test_local_takes_only_names(name, error):
    with pytest.raises(error, match=r"as in local\("):
        run(f"trainer.local({name!r})")


def test_the_kept_form_of_a_refused_loop_has_the_weights_of_plain_torch_through_a_death():
    def script(crew):
        model, optimizer = build_with_sgd(0)
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT)
        kept, samples = trainer.keep(scale=1.0), 0
        trainer.local("samples")
        for step in trainer.steps(STEPS):
            kept.scale *= 0.5
            samples += len(rows_at(step.position))
            dies(crew, 1, when=step.position == 2)
            (kept.scale * loss_of(model, step.shard(rows_at(step.position)))).backward()
        return model.state_dict()

    scales = (0.5**number for number in count(1))
    batches = map(rows_at, range(STEPS))
    expected = plainly_trained(*build_with_sgd(0), batches, lambda model, rows: next(scales) * loss_of(model, rows))
    assert_close(job(HashStore(), 2, script), expected.state_dict())


NANO_GPT = """
data = np.arange(400) % 7
def get_batch(step):
    starts = step.shard(torch.randint(len(data) - 8, (8,), generator=generator(0, step.position)))
    rows = torch.stack([torch.from_numpy(data[i : i + 8].astype(np.float32)) for i in starts]) / 50
    return rows[:, :6], rows[:, 6:]

@torch.no_grad()
def estimate_loss(step):
    out = {}
    model.eval()
    for split in ["train", "val"]:
        losses = torch.zeros(2)
        for k in range(2):
            X, Y = get_batch(step)
            losses[k] = (model(X) - Y).square().mean().item()
        out[split] = losses.mean()
    model.train()
    return out

config = {name: each for name, each in globals().items() if isinstance(each, int)}
kept = trainer.keep(best=1e9)
X, Y, lr, decay_lr, always_save = None, None, 0.1, True, False
t0, local_iter_num, running_mfu = time.time(), 0, -1.0
{declaration}
for step in trainer.steps(6):
    iter_num = step.position
    lr = 0.1 / (1 + iter_num) if decay_lr else 0.1
    for param_group in optimizer.param_groups:
        param_group["lr"] = lr
    if iter_num % 3 == 0:
        losses = estimate_loss(step)
        if losses["val"] < kept.best or always_save:
            kept.best = float(losses["val"])
            checkpoint = {"model": model.state_dict(), "config": config}
            trainer.once(torch.save, checkpoint, io.BytesIO())
    for micro_step in range(2):
        X, Y = get_batch(step)
        loss = (model(X) - Y).square().mean() / 2
        loss.backward()
    step.average()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    t1 = time.time()
    dt, t0 = t1 - t0, t1
    if iter_num % 2 == 0 and step.first:
        if local_iter_num >= 1:
            mfu = 1 / dt
            running_mfu = mfu if running_mfu == -1.0 else 0.9 * running_mfu + 0.1 * mfu
        use(loss.item(), dt, running_mfu)
    local_iter_num += 1
"""
TORCHVISION = """
class SmoothedValue:
    def __init__(self):
        self.window, self.total = collections.deque(maxlen=20), 0.0
    def update(self, value):
        self.window.append(value)
        self.total += value

class MetricLogger:
    def __init__(self):
        self.meters = collections.defaultdict(SmoothedValue)
    def update(self, **values):
        for name, value in values.items():
            self.meters[name].update(value)
    def log_every(self, iterable, every):
        i, end, iter_time = 0, time.time(), SmoothedValue()
        for item in iterable:
            yield item
            iter_time.update(time.time() - end)
            if i % every == 0:
                use(i, self.meters, iter_time.total)
            i += 1
            end = time.time()

def train_one_epoch(epoch, args, model_ema):
    model.train()
    metric_logger = MetricLogger()
    {declaration}
    for step in metric_logger.log_every(trainer.steps(2 * epoch + 2), args.print_freq):
        start_time = time.time()
        loss = learn(step)
        if args.clip_grad_norm is not None:
            step.average()
            torch.nn.utils.clip_grad_norm_(model.parameters(), args.clip_grad_norm)
        if model_ema and step.position % args.model_ema_steps == 0:
            model_ema.update_parameters(model)
            if epoch < args.lr_warmup_epochs:
                model_ema.n_averaged.fill_(0)
        metric_logger.update(loss=loss, lr=optimizer.param_groups[0]["lr"])
        metric_logger.meters["img/s"].update(12 / (time.time() - start_time))

args = argparse.Namespace(print_freq=2, clip_grad_norm=1.0, model_ema_steps=2, lr_warmup_epochs=1)
model_ema = torch.optim.swa_utils.AveragedModel(model)
trainer.register("ema", model_ema)
for epoch in range(3):
    train_one_epoch(epoch, args, model_ema)
"""


@pytest.mark.parametrize(
    ("text", "timers"),
    [(NANO_GPT, ("t0", "local_iter_num", "running_mfu")), (TORCHVISION, ("metric_logger", "i", "end", "iter_time"))],
    ids=["nanoGPT", "torchvision"],
)
def test_a_port_of_a_reference_script_has_to_name_only_its_timers_and_meters(text, timers):
    assert run(text.replace("{declaration}", f"trainer.local(*{timers})")) == (STEPS, "")
    position, message = run(text.replace("{declaration}", ""))
    assert position == 0
    assert named(message)
    assert {name.partition(".")[0] for name in named(message)} <= {*timers, "self"}


@pytest.mark.parametrize(("body", "names"), [("step.weight = 8; learn(step)", set()), ("n += 1; learn(step)", {"n"})])
def test_a_body_on_the_line_of_its_loop_is_judged_like_any_other(body, names):
    assert named(run(f"n = 0\nfor step in trainer.steps(2): {body}")[1]) == names


@pytest.mark.parametrize("enabled", [False, True])
def test_an_enabled_scaler_that_the_trainer_does_not_know_is_refused(enabled):
    position, message = run(f"""
        scaler = torch.amp.GradScaler("cpu", enabled={enabled})
        for step in trainer.steps(2):
            scaler.scale(loss_of(model, rows_at(step.position))).backward()
        """)
    assert (position, "as scaler=" in message) == ((0, True) if enabled else (2, False))
