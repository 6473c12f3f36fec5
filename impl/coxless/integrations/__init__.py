"""Trainers of other frameworks that resume in memory, inside `coxless.elastic`. Each needs the extra of its name."""
