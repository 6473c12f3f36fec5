"""Measures a step and a kill under the Trainers of transformers and Lightning.

One script trains a GPT-2 in three ways, which take turns: unmodified under torchrun with DDP, with the Trainer of a
crew, and unmodified with savepoints. The last two lose rank 1 after the timed steps, and train on for a while.
"""
