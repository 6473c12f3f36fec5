"""The examples of docs/testing.md, and the scenario of the README, pass as a user's test files."""

import pytest

from tests.project.docs.test_code_blocks import blocks

EXAMPLES = [block for block in blocks() if block.reason == "tests/project/docs/test_property_tests.py"]


def write_examples(folder):
    """Each example as a test file. Returns how many tests they have."""
    for number, block in enumerate(EXAMPLES):
        (folder / f"test_example_{number}.py").write_text(block.code, encoding="utf-8")
    return sum(block.code.count("\ndef test_") + block.code.count("\nTest") for block in EXAMPLES)


@pytest.mark.long
@pytest.mark.processes
def test_the_examples_pass(pytester):
    tests = write_examples(pytester.path)
    assert tests >= 6
    pytester.runpytest_inprocess("-p", "no:cacheprovider").assert_outcomes(passed=tests)


def test_the_scenario_with_its_replay_takes_at_most_ten_lines():
    lengths = [len(block.code.splitlines()) for block in EXAMPLES if "advance(to=42).crash(1)" in block.code]
    assert lengths and max(lengths) <= 10
