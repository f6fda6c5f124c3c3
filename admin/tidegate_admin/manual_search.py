"""Ranks the sections of the manual by how well they match some words.

SQLite's full-text search does the work, in an index that lives in memory for one search. Its stemmer lets "restoring"
find "restore". Its ranking, BM25, gives rare words more weight, so the "how" and "the" of a question hardly count.
A section scores once for its text and once for its heading, and again for words that stand together as in the question.
The line in the table of contents stands for a page's title, because it says in more words what the page is for.
"""

import re
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from itertools import pairwise
from typing import Final, NamedTuple

from tidegate_admin.manual import Section

_BACKGROUND: Final = ("development/", "CHANGELOG")
"""The pages about Tidegate's making and history. They count half, because they don't say how to use it."""
_TABLES: Final = """
    CREATE VIRTUAL TABLE texts USING fts5(place, body, tokenize = porter);
    CREATE VIRTUAL TABLE headings USING fts5(heading, tokenize = porter);
    CREATE VIRTUAL TABLE lines USING fts5(line, section UNINDEXED, tokenize = porter);
"""
_TEXT_SCORES: Final = "SELECT rowid, -bm25(texts, 4, 1) FROM texts(?)"
_HEADING_SCORES: Final = "SELECT rowid, -rank FROM headings(?)"
_LINES_BEST_LAST: Final = "SELECT section, snippet(lines, 0, '', '', '...', 20) FROM lines(?) ORDER BY rank DESC"


class Match(NamedTuple):
    """A section that was found."""

    reference: str
    line: str
    """The best line of the section, or that part of it which has the words."""


class Found(NamedTuple):
    """The result of a search."""

    matches: list[Match]
    """The best match comes first."""
    unknown_words: list[str]
    """The words that no section contains."""


def search(sections: Sequence[Section], text: str) -> Found:
    """Return the sections that contain any word of `text`. It reads nothing but its arguments.

    Case and punctuation are ignored, and no character or word is an operator. The parts of a word such as
    `backlog_bytes_max` must stand together.
    """
    words = [word for word in text.split() if re.search(r"\w", word)]
    query = [_any_of([*words, *map(" ".join, pairwise(words))])]
    with closing(sqlite3.connect(":memory:")) as index:
        _fill(index, sections)
        unknown = [word for word in words if not index.execute(_TEXT_SCORES, [_any_of([word])]).fetchone()]
        scores: dict[int, float] = dict(index.execute(_TEXT_SCORES, query))
        for number, score in index.execute(_HEADING_SCORES, query):
            scores[number] += score
        lines: dict[int, str] = dict(index.execute(_LINES_BEST_LAST, query))
    for number in scores:
        if sections[number].page.startswith(_BACKGROUND):
            scores[number] /= 2
    best = sorted(scores, key=lambda number: -scores[number])
    return Found([Match(sections[one].reference, lines.get(one) or _place(sections[one])) for one in best], unknown)


def _any_of(phrases: Sequence[str]) -> str:
    """Return the query for any of the phrases. Only their letters and digits reach it, and those in quotes."""
    return " OR ".join('"' + " ".join(re.findall(r"\w+", phrase)) + '"' for phrase in phrases) or '""'


def _fill(index: sqlite3.Connection, sections: Sequence[Section]) -> None:
    index.executescript(_TABLES)
    for number, section in enumerate(sections):
        heading = section.summary or (section.headings[-1] if section.headings else "")
        lines = [" ".join(line.split()) for line in section.body.splitlines() if not line.startswith("```")]
        place = f"{_place(section)} {section.summary}"
        index.execute("INSERT INTO texts (rowid, place, body) VALUES (?, ?, ?)", (number, place, section.body))
        index.execute("INSERT INTO headings (rowid, heading) VALUES (?, ?)", (number, heading))
        index.executemany("INSERT INTO lines VALUES (?, ?)", [(line, number) for line in lines if line])


def _place(section: Section) -> str:
    return " > ".join([section.page, *section.headings])
