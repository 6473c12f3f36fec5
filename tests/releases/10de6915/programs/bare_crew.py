"""A crew without a trainer. Rank 1 votes against iteration 3, so its update is dropped on both ranks."""

import coxless

# isort: split
from common import BATCH, Model, X, finish, optimizer_of

model = Model()
optimizer, _ = optimizer_of(model)
with coxless.join_from_env() as crew:
    iteration, updates = crew.advance(), 0
    while updates < 6:
        optimizer.zero_grad()
        model(X[BATCH * updates :][:BATCH]).backward()
        iteration = crew.advance((iteration.number, crew.rank) != (3, 1))
        if iteration.committed:
            optimizer.step()
            updates += 1
finish(model.state_dict(), iteration=iteration.number)
