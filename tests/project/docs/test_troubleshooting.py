"""A user finds a message on the troubleshooting page by its words."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]


def quoted(page):
    """The code spans in the first column of each table of messages."""
    tables = re.findall(r"^\| the log says \|.*\n((?:\|.*\n)+)", page, re.MULTILINE)
    return [words for row in "".join(tables).splitlines() for words in re.findall("`(.+?)`", row.split("|")[1])]


def missing(quotes, source):
    """The quotes that no line of code has. Adjacent string literals are joined, and `…` matches any text."""
    code = re.sub(r'(?s:""".*?""")|# .*', "", source)
    code = re.sub(r"""["']\n *f?["']""", "", code)
    return [words for words in quotes if not re.search(".+".join(map(re.escape, words.split("…"))), code)]


def test_the_library_has_each_message_that_the_page_quotes():
    quotes = quoted((ROOT / "docs/operate.md").read_text(encoding="utf-8"))
    source = "".join(path.read_text(encoding="utf-8") for path in sorted(ROOT.glob("impl/coxless/**/*.py")))
    assert len(quotes) > 100
    assert missing(quotes, source) == []


def test_a_message_may_span_lines_and_words_of_a_docstring_or_a_comment_do_not_count():
    source = '"""is old"""\nwarn(  # is gone\n    "rank %d is "\n    f"slow on {host}"\n)\n'
    assert missing(["rank … is slow on", "is old", "is gone", "is fast"], source) == ["is old", "is gone", "is fast"]
