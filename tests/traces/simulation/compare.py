"""What guided seeds cover beside random ones: `python -m tests.traces.simulation.compare`."""

from datetime import date

from coxless_traces.simulation.coverage import Line, Point
from coxless_traces.simulation.sweep import Guide, Task, sweep
from coxless_traces.simulation.world import Setup

RUNS = (10, 20, 40, 80, 120)


def curve(*, guided: bool) -> str:
    guide, cells, faults = Guide(), [], 0
    tasks = (Task(seed, Setup(ranks=3), 60.0, lines=True) for seed in range(1, RUNS[-1] + 1))
    for number, (task, outcome) in enumerate(sweep(map(guide.instead_of, tasks) if guided else tasks, workers=2), 1):
        assert not outcome.wrong, (task, outcome.wrong)
        guide.learn(task, outcome)
        faults += sum(outcome.faults.values())
        cells += [f"{guide.count(Point)} / {guide.count(Line)} ({faults})"] if number in RUNS else []
    return f"| {'guided' if guided else 'random'} | {' | '.join(cells)} |"


if __name__ == "__main__":
    print(f"Measured on {date.today()}, after so many runs of three ranks for a minute.")
    print("Pairs of step and situation / of line and situation. In brackets: the faults so far.\n")
    print(f"| runs | {' | '.join(map(str, RUNS))} |\n|---|{'---:|' * len(RUNS)}")
    print(curve(guided=False), curve(guided=True), sep="\n")
