"""Finds the pages of the manual and its examples, which every installation has among its code.

A message names a page as a command, such as `tidegate manual operate/backup`, and never as a path. It may be read on
another machine than the one that wrote it.
"""

from __future__ import annotations

import re
from difflib import get_close_matches
from pathlib import Path
from typing import Final

from tidegate_wire.errors import ConfigError

CONTENTS: Final = "README"
_BESIDE_THE_MANUAL: Final = ("CHANGELOG", "SECURITY")
_EXAMPLE_SUFFIXES: Final = (".py", ".sh", ".sql", ".toml")
_BLOCK_OR_HEADING: Final = re.compile(r"^```(?s:.*?)^```$|^(#+) +(.+)$", re.MULTILINE)


def pages() -> dict[str, Path]:
    """Return each page's file by its name, such as `operate/backup`. An example's name is its path."""
    package = Path(__file__).parent
    top = package / "shipped" if (package / "shipped").is_dir() else package.parents[1]
    files = sorted((top / "docs").rglob("*.md"))
    found = {file.relative_to(top / "docs").with_suffix("").as_posix(): file for file in files}
    examples = sorted(file for file in (top / "examples").rglob("*") if file.suffix in _EXAMPLE_SUFFIXES)
    found |= {file.relative_to(top).as_posix(): file for file in examples}
    found["examples"] = found["examples/README"] = top / "examples/README.md"
    return found | {name: top / f"{name}.md" for name in _BESIDE_THE_MANUAL}


def page_file(reference: str) -> Path:
    """Return the file of a page. A link from another page, or a path in an earlier release's message, works too.

    Raises:
        ConfigError: there is no such page.
    """
    known = pages()
    name = re.sub(r"^(\.\.?/)*(docs/)?|\.md$", "", reference.partition("#")[0])
    matches = [name] if name in known else [one for one in known if one.endswith(f"/{name}")]
    if len(matches) == 1:
        return known[matches[0]]
    hint = "`tidegate manual` lists the pages"
    if similar := matches or get_close_matches(name, known, n=1):
        hint = f"did you mean {' or '.join(similar)}? {hint}"
    raise ConfigError(f"this version's manual has no page {name!r}", hint=hint)


def read_page(reference: str) -> str:
    """Return the Markdown of `PAGE`, or of the section `PAGE#HEADING`. Raises `ConfigError` if there is none."""
    text = page_file(reference).read_text(encoding="utf-8")
    page, _, wanted = reference.partition("#")
    if not wanted:
        return text
    headings = [found for found in _BLOCK_OR_HEADING.finditer(text) if found[1]]
    for index, heading in enumerate(headings):
        if _anchor(heading[2]) == _anchor(wanted):
            ends = (later.start() for later in headings[index + 1 :] if len(later[1]) <= len(heading[1]))
            return text[heading.start() : next(ends, None)]
    anchors = ", ".join(_anchor(heading[2]) for heading in headings)
    raise ConfigError(f"the page {page} has no heading {wanted!r}", hint=f"it has {anchors}")


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
