"""Reads the table of edits in the log."""

import re


def rows(warnings):
    """By name: what the set-up built then, what was saved, what it builds now, and the result."""
    cells = [
        re.split(" {2,}", line.strip()) for each in warnings for line in each.splitlines() if line.startswith("  ")
    ]
    return {name.replace("`", ""): rest for name, *rest in cells if name != "what"}
