"""Savepoints (in-memory checkpoints) for the transformers and Lightning Trainers. Each needs its pip extra."""
