"""What tests need of Markdown: fenced blocks, headings, links."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_FENCED = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_INDENTED = re.compile(r"^ {4}.*$", re.MULTILINE)
_COMMENT = re.compile(r"<!--.*?-->", re.DOTALL)
_HEADING = re.compile(r"^#{1,6} +(.+?) *#*$", re.MULTILINE)
_LINK = re.compile(r"\[(?:[^\[\]]|\[[^\]]*\])*\]\(([^()\s]+)\)")


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced block."""

    language: str
    text: str


def manual(page: str, *headings: str) -> str:
    """A page of the manual, such as "sites/devices", or only these sections of it, each with its subsections."""
    text = (Path(__file__).parents[2] / "docs" / f"{page}.md").read_text("utf-8")
    return "".join(section_of(text, heading) for heading in headings) or text


def section_of(text: str, heading: str) -> str:
    """From a heading up to the next one of the same or a higher level."""
    outside_blocks = _FENCED.sub(lambda block: " " * len(block[0]), text)
    found = list(re.finditer(rf"^(#+) {re.escape(heading)}$", outside_blocks, re.MULTILINE))
    assert len(found) == 1, f"the page has the heading {heading!r} {len(found)} times"
    after = re.compile(rf"^#{{1,{len(found[0][1])}}} ", re.MULTILINE).search(outside_blocks, found[0].end())
    return text[found[0].start() : after.start() if after else None]


def blocks_of(text: str) -> list[Block]:
    """All fenced blocks, in order."""
    return [Block(language, body) for language, body in _FENCED.findall(text)]


def programs_of(text: str, language: str = "python") -> list[str]:
    """The blocks of one language."""
    return [block.text for block in blocks_of(text) if block.language == language]


def prose_of(text: str) -> str:
    """Without fenced and indented blocks and comments."""
    return _INDENTED.sub("", _COMMENT.sub("", _FENCED.sub("", text)))


def headings_of(text: str) -> list[str]:
    """The headings' texts, in order."""
    return [str(heading) for heading in _HEADING.findall(_FENCED.sub("", text))]


def anchors_of(text: str) -> set[str]:
    """What `#anchor` may name, as GitHub makes it from the headings."""
    anchors: set[str] = set()
    for heading in headings_of(text):
        name = re.sub(r"[^\w\- ]", "", re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()).replace(" ", "-")
        anchor, number = name, 0
        while anchor in anchors:
            number += 1
            anchor = f"{name}-{number}"
        anchors.add(anchor)
    return anchors


def links_of(text: str) -> Iterator[str]:
    """Targets of links and pictures."""
    yield from _LINK.findall(prose_of(text))
