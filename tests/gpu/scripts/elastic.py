"""loop.py with the decorator."""

from harness import report
from loop import train

import coxless

if __name__ == "__main__":
    report(**coxless.elastic(train)())
