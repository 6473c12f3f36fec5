"""The training state of `DataParallel`: its contents, its rollback after a failed step, and its transfer to ranks.

Start with `training_state.py`.
"""
