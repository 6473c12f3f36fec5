"""The short report of a run, from pytest's JUnit file. It quotes no log, so it has no paths or host names."""

from collections import Counter, defaultdict
from xml.etree import ElementTree


def verdicts(junit):
    """Each test's file, name and verdict, and the reason of a skip. An error of a fixture is a failure."""
    for case in ElementTree.fromstring(junit).iter("testcase"):
        file, name = (case.get("classname") or case.get("name")).rpartition(".")[2], case.get("name")
        name = name.partition("@")[0]  # xdist appends the group
        if {child.tag for child in case} & {"failure", "error"}:
            yield file, name, "failed", ""
        elif (skipped := case.find("skipped")) is not None:
            yield file, name, "skipped", skipped.get("message")
        else:
            yield file, name, "passed", ""


def render(junit):
    """Markdown with a row for each file, and then the failed tests and the reasons of the skipped ones."""
    counts, skips, notes = defaultdict(Counter), Counter(), []
    for file, name, verdict, reason in verdicts(junit):
        counts[file][verdict] += 1
        if verdict == "failed":
            notes.append(f"- failed: `{name}`")
        elif verdict == "skipped":
            skips[reason] += 1
    notes += [f"- {count} skipped: {reason}" for reason, count in skips.items()]
    rows = [f"| `{file}.py` | {of['passed']} | {of['failed']} | {of['skipped']} |" for file, of in counts.items()]
    return "\n".join(["| tests | passed | failed | skipped |", "|---|---:|---:|---:|", *rows, "", *notes]).strip()
