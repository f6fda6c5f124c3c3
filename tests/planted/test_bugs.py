"""The list of planted bugs fits today's code. If you change one of its lines, move the bug to the new line."""

import ast

import pytest

from tests.planted.tree import CHECKOUT, read_bugs


@pytest.mark.parametrize("bug", read_bugs(), ids=lambda bug: bug.name)
def test_a_bug_has_exactly_one_place_and_a_test(bug):
    source = (CHECKOUT / bug.file).read_text(encoding="utf-8")
    places = source.count(bug.old)
    assert places == 1, f"update {bug.name} in tests/planted/bugs.toml"
    ast.parse(source.replace(bug.old, bug.new))
    module, _, name = bug.test.partition("[")[0].partition("::")
    has_test = f"def {name}(" in (CHECKOUT / module).read_text(encoding="utf-8")
    assert has_test, f"update the test of {bug.name} in tests/planted/bugs.toml"
