"""Tracked loops in one process, with nothing to save but their variables."""

from collections import defaultdict

from coxless._internal.introspection.frames import loop_frame
from coxless._internal.trees.packing import pack, unpack
from coxless.savepoints.inferred_state.variables.carried import Carried


class Fault(BaseException):
    pass


class Entry:
    """One call of a function. `range()` is a tracked loop, and `tick()` a place where a fault can strike."""

    def __init__(self, resumed=None, fault_at=None, left_alone=()):
        self.resumed = dict(resumed or {})
        self.savepoint = dict(self.resumed)
        self.fault_at, self.ticks = fault_at, 0
        self.left_alone = [self, *left_alone]
        self.warnings, self.trees, self.carried = [], [], []
        self.changed = defaultdict(list)
        self.loops, self.begun, self.place = {}, {}, ()

    def range(self, count):
        return Loop(self, count)

    def track(self, *objects):
        self.left_alone += objects

    def tick(self):
        self.ticks += 1
        if self.ticks == self.fault_at:
            raise Fault

    def warn(self, message, *arguments):
        self.warnings.append(message % arguments)

    def close(self, carried):
        self.changed[carried] += carried.carrier.baseline.to_rewind()
        carried.close()

    def rewind(self):
        """Put back what the loops have changed outside the function, as a new process would find it."""
        for carried in reversed(self.carried):
            self.close(carried)
            while self.changed[carried]:
                self.changed[carried].pop().rewind()


class Loop:
    def __init__(self, entry, count):
        self.entry, self.count, self.carried, self.index = entry, count, None, 0

    def __iter__(self):
        return self

    def __next__(self):
        entry = self.entry
        if self.carried is None:
            self.outer = entry.place
            entry.begun[self.outer] = entry.begun.get(self.outer, 0) + 1
            self.key = (*self.outer, entry.begun[self.outer])
            self.carried = Carried(loop_frame(), left_alone=entry.left_alone, warn=entry.warn)
            entry.carried.append(self.carried)
            if self.key in entry.resumed:
                self.index, tree = entry.resumed.pop(self.key)
                self.carried.load_state_dict(unpack(*pack(tree)))
        else:
            entry.tick()
        if self.index >= self.count:
            self._end()
            raise StopIteration
        self._save(self.index)
        if not entry.resumed:
            entry.savepoint = dict(entry.loops)
        entry.place = (*self.key, self.index)
        self.index += 1
        return self.index - 1

    def _save(self, index):
        tree = self.carried.state_dict()
        self.entry.trees.append(tree)
        inner = len(self.key)
        self.entry.loops = {key: each for key, each in self.entry.loops.items() if key[:inner] != self.key}
        self.entry.loops[self.key] = index, tree
        if index == self.count:
            self.entry.resumed = {key: each for key, each in self.entry.resumed.items() if key[:inner] != self.key}

    def _end(self):
        self._save(self.count)
        self.entry.close(self.carried)
        self.entry.place, self.carried = self.outer, None

    def __del__(self):  # `break`
        if self.carried is not None and self.entry.ticks != self.entry.fault_at:
            self._end()


def failed(function, fault_at, resumed=None):
    """The entry that a fault has ended, or None if the function returned before that."""
    entry = Entry(resumed, fault_at)
    try:
        function(entry)
    except Fault:
        entry.rewind()
        return entry
    return None


def resumed_everywhere(function):
    """What the function returns if it is entered again after a fault, for each place of a fault in turn."""
    results = []
    while entry := failed(function, len(results) + 1):
        results.append(function(Entry(entry.savepoint)))
    assert results, "the function has no place for a fault"
    return results


class Plain:
    """What stands for an `Entry` in the reference run, in which nothing is tracked."""

    range = range

    def tick(self):
        pass

    def track(self, *objects):
        pass
