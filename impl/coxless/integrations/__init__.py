"""The Trainers of transformers and Lightning: on `DataParallel` in `crew/`, and with `savepoints/trainers`."""
