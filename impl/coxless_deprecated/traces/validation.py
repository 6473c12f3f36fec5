"""`coxless_traces.validation`. It needs a file, since a program may import it before the import hook is there."""

import coxless_deprecated as deprecated

__getattr__ = deprecated.getattr_of(__name__)
