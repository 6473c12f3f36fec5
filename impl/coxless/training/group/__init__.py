"""The process group and collectives of one membership epoch: a span of iterations with the same participants.

Start with `epoch_group.py`.
"""
