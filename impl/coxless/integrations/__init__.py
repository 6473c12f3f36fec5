"""The Trainers of transformers and Lightning, with savepoints. Their code is in `savepoints/trainers`."""
