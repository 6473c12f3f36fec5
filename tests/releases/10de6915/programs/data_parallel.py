"""A loop on `DataParallel`, with a kept value."""

import coxless
from coxless.training import DataParallel, batch_at

# isort: split
from common import BATCH, SAMPLES, SAVING, Model, X, finish, optimizer_of

model = Model()
with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, model, *optimizer_of(model), **SAVING)
    kept = trainer.keep(positions=0)
    for step in trainer.steps(12):
        model(X[step.shard(batch_at(step.position, samples=SAMPLES, batch_size=2 * BATCH))]).backward()
        kept.positions += step.position
    finish(model.state_dict(), positions=kept.positions)
