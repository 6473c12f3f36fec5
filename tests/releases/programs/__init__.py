"""A program for each front end: `scripts` has those that the next capture stores."""
