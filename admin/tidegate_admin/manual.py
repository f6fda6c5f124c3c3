"""Finds the pages of the manual and its examples, which every installation has among its code.

A message names a page as a command, such as `tidegate manual operate/backup`, and never as a path. It may be read on
another machine than the one that wrote it.
"""

import re
import shlex
from collections import Counter
from collections.abc import Iterator
from difflib import get_close_matches
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_wire.errors import ConfigError

CONTENTS: Final = "README"
_BESIDE_THE_MANUAL: Final = ("CHANGELOG", "SECURITY")
_EXAMPLE_SUFFIXES: Final = (".py", ".sh", ".sql", ".toml")
_BLOCK_OR_HEADING: Final = re.compile(r"^```(?s:.*?)^```$|^(#+) +(.+)$", re.MULTILINE)
_CONTENTS_LINE: Final = re.compile(r"^- \[[^\]]*\]\((\S+?)\.md\).*", re.MULTILINE)
_LINK: Final = re.compile(r"!?\[([^\]]*)\]\([^)\s]*\)")


class Section(NamedTuple):
    """A heading with what stands under it. An example is one section."""

    page: str
    anchor: str
    """Empty for an example."""
    headings: tuple[str, ...]
    """The page's title, the headings above this one, and this one."""
    text: str
    """The Markdown from the heading to the end of its subsections."""
    body: str
    """The text between this heading and the next one, without the targets of its links."""
    summary: str = ""
    """For a page's first section, the page's line in the table of contents."""

    @property
    def reference(self) -> str:
        """The argument of `tidegate manual` that prints this section."""
        return f"{self.page}#{self.anchor}" if self.headings[1:] else self.page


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
    """Return the file of `PAGE`, or the one that has the section `PAGE#HEADING`.

    Raises:
        ConfigError: there is no such page or section.
    """
    page, _, heading = reference.partition("#")
    return pages()[find_section(page, heading).page if heading else _page_name(page)]


def read_page(reference: str) -> str:
    """Return the Markdown of `PAGE`, or of the section `PAGE#HEADING`. Raises `ConfigError` if there is none."""
    page, _, heading = reference.partition("#")
    return find_section(page, heading).text if heading else page_file(page).read_text(encoding="utf-8")


def find_section(page: str, heading: str) -> Section:
    """Return a page's section. If the page lacks the heading, return the section of the only page that has it.

    Sections move between releases, while older sites and copies of the alert rules go on naming the former page.

    Raises:
        ConfigError: there is no such page, or no such heading, or several other pages have the heading.
    """
    name, wanted = _page_name(page), _anchor(heading)
    own = {section.anchor: section for section in _sections_in(name, pages()[name]) if section.anchor}
    if wanted in own:
        return own[wanted]
    elsewhere = [section for section in sections() if wanted and section.anchor == wanted]
    if len(elsewhere) == 1:
        return elsewhere[0]
    hint = f"it has {', '.join(own) or 'no headings'}. {search_hint(heading)}"
    if elsewhere:
        folder = name.partition("/")[0]
        elsewhere.sort(key=lambda one: (not one.page.startswith(f"{folder}/"), one.page.startswith("development/")))
        hint = f"did you mean {' or '.join(section.reference for section in elsewhere)}?"
    raise ConfigError(f"the page {page} has no heading {heading!r}", hint=hint)


def sections() -> list[Section]:
    """Return the sections of all pages, and the examples."""
    names = {file: name for name, file in reversed(pages().items())}  # the list of examples has two names
    contents = pages()[CONTENTS].read_text(encoding="utf-8")
    summaries = {line[1]: _LINK.sub(r"\1", line[0]) for line in _CONTENTS_LINE.finditer(contents)}
    return [
        section if number else section._replace(summary=summaries.get(name, ""))
        for file, name in reversed(names.items())
        for number, section in enumerate(_sections_in(name, file))
    ]


def split_page(page: str, markdown: str) -> Iterator[Section]:
    """Yield the sections of a page. Headings that are alike get numbered anchors, as they do on GitHub."""
    found = [match for match in _BLOCK_OR_HEADING.finditer(markdown) if match[1]]
    seen, above = Counter[str](), dict[int, str]()
    for index, heading in enumerate(found):
        level, words, later = len(heading[1]), _LINK.sub(r"\1", heading[2]), found[index + 1 :]
        above = {higher: text for higher, text in above.items() if higher < level} | {level: words}
        anchor = _anchor(words)
        end = next((one.start() for one in later if len(one[1]) <= level), None)
        yield Section(
            page=page,
            anchor=f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor,
            headings=tuple(above.values()),
            text=markdown[heading.start() : end],
            body=_LINK.sub(r"\1", markdown[heading.end() : later[0].start() if later else None]),
        )
        seen[anchor] += 1


def search_hint(text: str) -> str:
    """Return the advice to search for the words of a name that the manual does not have."""
    words = " ".join(re.findall(r"\w+", text))
    return f"`tidegate manual --search {shlex.quote(words) if words else 'WORDS'}` searches all pages"


def _page_name(page: str) -> str:
    """Return a page's name. A link from another page, or a path in an earlier release's message, works too."""
    known = pages()
    name = re.sub(r"^(\.\.?/)*(docs/)?|\.md$", "", page)
    matches = [name] if name in known else [one for one in known if one.endswith(f"/{name}")]
    if len(matches) == 1:
        return matches[0]
    hint = f"{search_hint(name)}, and `tidegate manual` lists the pages"
    if similar := matches or get_close_matches(name, known, n=1):
        hint = f"did you mean {' or '.join(similar)}? {hint}"
    raise ConfigError(f"this version's manual has no page {name!r}", hint=hint)


def _sections_in(page: str, file: Path) -> list[Section]:
    text = file.read_text(encoding="utf-8")
    return list(split_page(page, text)) if file.suffix == ".md" else [Section(page, "", (), text, text)]


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
