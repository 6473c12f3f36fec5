"""Generated scripts: interrupted and resumed, they return what they return as plain Python."""

import textwrap

import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from tests.fuzz.reach import reached, reaches
from tests.impl.savepoints.inferred_state.variables.replay import Entry, Plain, failed

SCRIPT = """
import collections, contextlib, random

class Meter:
    def __init__(self):
        self.total, self.seen = 0, []
    def add(self, value):
        self.total += value
        self.seen.append(value)
    def __repr__(self):
        return f"Meter({{self.total}}, {{self.seen}})"

g, log = 0, []

def note(value):
    global g
    g += value
    log.append(g)

def train(entry, meter, rows):
    total = 0
    for step in entry.range(2):
        total += step + len(rows)
        meter.add(total)
        rows.append([total])
        entry.tick()
    return total + step

def main(entry):
    global g
    a, b, c, k, i = 1, 2, 3, 4, 5
    row, rows, meter, rng = [], [], Meter(), random.Random(0)
    table = {{"rows": rows, "lists": collections.defaultdict(list)}}
    window = collections.deque(maxlen=40)
    def bump():
        nonlocal k
        k += 1
        return k
{body}
    return repr(({result},))
"""
NUMBERS = st.sampled_from(["a", "b", "c", "i"])
TERMS = NUMBERS | st.sampled_from(
    [
        *("1", "g", "k", "bump()", "len(rows)", "sum(row)", "meter.total", "len(table)", "sum(window)"),
        *("rng.randrange(9)", "sum([a + b for a in range(2)])", "sum([c for c in (c, i)])", "(lambda: b)()"),
    ]
)
VALUES = st.builds("({} + {}) % 7".format, TERMS, TERMS)
TEMPLATES = [
    *("{name} = {value}", "{name} += {value}", "{name}, {other} = {other}, {value}", "del {name}; {name} = 0"),
    *("g += {value}", "k = {value}", "note({value})", "entry.tick()", "entry.tick()"),
    *("row = [{value}]", "row.append({value})", "rows.append(row)", "row = rows[-1] if rows else row"),
    *("rows.extend([each] for each in range(20))", "rows and rows[0].append({value})", "rows and rows.pop(0)"),
    *("rows = rows[-35:]", "table['rows'].append([{value}])", "table[{value}] = row", "table.pop({value}, None)"),
    *("table['lists'][{value}].append(i)", "meter.add({value})", "meter = Meter()", "meter.seen = row"),
    *("window.extend(range(10 + {value}))", "rng = random.Random({value})", "{name} = train(entry, meter, rows)"),
]
BLOCKS = [
    "if {value} < 4:\n{first}\nelse:\n{second}",
    "if {value} < 2:\n{first}\n    continue",
    "if {value} < 1:\n{first}\n    break",
    "try:\n    {name} = 9 // ({value} % 2)\n{first}\nexcept ZeroDivisionError:\n{second}",
    "try:\n{first}\nfinally:\n    {name} += 1",
    "with contextlib.nullcontext():\n{first}",
    "with contextlib.suppress(ZeroDivisionError):\n    {name} = 9 // ({value} % 2)\n{first}",
    "for _ in range({value} % 2):\n{first}",
    "for i in entry.range({value} % 3):\n{first}",
    "for i in entry.range(2):\n{first}",
]
RESULTS = ["a", "b", "c", "i", "k", "g", "log", "row", "rows", "meter", "table", "window", "rng.random()"]
RESULTS += ["[each is row for each in rows]", "table['rows'] is rows", "meter.seen is row"]


def filled(templates, **more):
    return st.builds(str.format, st.sampled_from(templates), name=NUMBERS, other=NUMBERS, value=VALUES, **more)


def suites(statements):
    return st.lists(statements, min_size=1, max_size=5).map(lambda lines: textwrap.indent("\n".join(lines), "    "))


def statements(depth):
    if depth == 0:
        return filled(TEMPLATES)
    inner = suites(statements(depth - 1))
    return filled(TEMPLATES) | filled(BLOCKS, first=inner, second=inner)


LOOPS = suites(statements(2)).map("for i in entry.range(4):\n{}".format)
SCRIPTS = st.builds(
    SCRIPT.format,
    body=suites(LOOPS).filter(lambda body: body.count("\n") < 80),
    result=st.sets(st.sampled_from(RESULTS), min_size=3).map(lambda names: ", ".join(sorted(names))),
)


def process(code):
    """The script's function, in a process that has just started."""
    namespace = {"__name__": "script"}
    exec(code, namespace)
    return namespace["main"]


def check(script, faults):
    code = compile(script, "script.py", "exec")
    expected = process(code)(Plain())
    whole = Entry()
    assert process(code)(whole) == expected
    for first, second, survives in faults:
        main = process(code)
        entry = failed(main, 1 + first % max(whole.ticks, 1))
        if entry is None:
            continue
        main = main if survives else process(code)
        again = failed(main, second, entry.savepoint)
        last = Entry((again or entry).savepoint)
        assert (main if again and survives else process(code))(last) == expected
        assert not last.warnings
        reached("interrupted twice" if again else "interrupted once", "same process" if survives else "new process")
        reached(max(map(len, entry.savepoint)) > 1 and "in a nested loop")
        reached(any(index for index, _ in entry.savepoint.values()) and "after a whole iteration")


FAULTS = st.lists(st.tuples(st.integers(0, 200), st.integers(1, 8), st.booleans()), min_size=3, max_size=3)


@pytest.mark.long
@pytest.mark.parametrize("examples", [25, 300])
@reaches("interrupted twice", "same process", "new process", "in a nested loop", "after a whole iteration")
def test_a_script_that_is_interrupted_twice_returns_what_it_returns_undisturbed(examples):
    limits = settings(max_examples=examples, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    seed(31)(limits(given(SCRIPTS, FAULTS)(check)))()
