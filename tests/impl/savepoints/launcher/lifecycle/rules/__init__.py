"""Each rule of the state machine by itself, with its exact deadlines. The tests one level up run whole jobs."""
