"""The parts of a savepoint: how each is taken from a Trainer, and put back."""
