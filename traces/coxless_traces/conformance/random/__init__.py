"""What `coxless fuzz` adds to the model's random search, `coxless_model.checker.simulation`.

search.py     lets the library follow each walk, and shrinks the one that fails
coverage.py   counts what the walks have covered
"""
