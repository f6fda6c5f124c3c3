"""The manual uses every file in `examples/`, and `tidegate manual` prints each one unchanged."""

import re
import runpy

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.examples import EXAMPLES
from tests.support.markdown import links_of

ROOT, INDEX = EXAMPLES.parent, EXAMPLES / "README.md"
FILES = {file for file in EXAMPLES.rglob("*") if file.is_file() and file.suffix != ".pyc"} - {INDEX}
PAGES = list(ROOT.glob("docs/**/*.md"))


@pytest.mark.parametrize("pages", [PAGES, [INDEX]], ids=["manual", "index"])
def test_every_example_is_linked(pages):
    linked = {(page.parent / link).resolve() for page in pages for link in links_of(page.read_text("utf-8"))}
    assert FILES
    assert {file.resolve() for file in FILES} - linked == set()


def test_every_example_in_a_command_exists():
    named = {name for page in PAGES for name in re.findall(r" (examples/[\w/-]+\.\w+)", page.read_text("utf-8"))}
    assert named
    assert {name for name in named if not (ROOT / name).is_file()} == set()


def test_the_manual_prints_each_example_by_its_path_and_by_a_link():
    for file in (*FILES, INDEX):
        assert in_process("manual", str(file.relative_to(ROOT))).stdout == file.read_text("utf-8")
    for link in ("../../examples/tutorial/plot.py", "tutorial/plot.py"):
        assert in_process("manual", link).stdout == (EXAMPLES / "tutorial/plot.py").read_text("utf-8")
    assert in_process("manual", "examples").stdout == INDEX.read_text("utf-8")


@pytest.mark.slow
def test_the_site_shows_an_example_after_a_paragraph_that_starts_with_its_link():
    start, rest = "# Page\n\n[a](../../examples/a/b.sql) is\nshown.\n", "\nNot [c](../../examples/c.py).\n"
    source = [start + rest]
    runpy.run_path(str(ROOT / "docs/conf.py"))["_show_examples"](None, "page", source)
    assert source == [start + "\n```{literalinclude} ../../examples/a/b.sql\n:language: sql\n```\n" + rest]
