"""For `DataParallel`: lets a failed step repeat its batch from the StatefulDataLoader of torchdata.

docs/training.md shows its use.
"""

# mypy: allow-untyped-defs, allow-untyped-calls


class Stream:
    """Gives the next batch of a StatefulDataLoader, and the same one again after a failed step."""

    def __init__(self, loader):
        self.loader, self.batches, self.batch = loader, None, None
        self.before, self.again = None, False  # the state before this batch; whether it comes again

    def __next__(self):
        if not self.again:
            if self.batches is None:
                self.batches = iter(self.loader)
            self.before = self.loader.state_dict()
            self.batch = next(self.batches)
        self.again = False
        return self.batch

    def state_dict(self):
        return self.before if self.again else self.loader.state_dict()

    def load_state_dict(self, state):
        if state == self.state_dict():
            return
        self.again = state == self.before
        if not self.again:
            self.loader.load_state_dict(state)
            self.batches = None
