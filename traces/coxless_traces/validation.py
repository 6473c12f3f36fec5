"""A deprecated name of `validate/verdict.py`. It needs a file: the import hook is there only once coxless is loaded."""

from coxless import deprecated

__getattr__ = deprecated.getattr_of(__name__)
