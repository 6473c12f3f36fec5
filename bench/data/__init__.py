"""What savepoints cost beside large data.

A *start* and a *resume* include their first five steps, and the set-up includes the import of torch. The figures for an
epoch and a savepoint are medians. Both jobs have to end with the same weights.

A start or a resume visits each list, dictionary and tensor once, and a savepoint compares them all. File names are
immutable, and cost next to nothing after the start. A shuffle in place makes the next epoch copy and index the list
again. The published rows of the annotations and the layers ran in both modes at once, with one job for each core.
"""
