"""Checkpoints and SIGTERM handling, with which a `DataParallel` job stops and resumes later."""
