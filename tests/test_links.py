"""Every link within the repository leads somewhere: the file is there, and in it the heading."""

import subprocess
from pathlib import Path

import pytest

from tests.support.markdown import anchors_of, links_of

ROOT = Path(__file__).parent.parent
_ELSEWHERE = ("http://", "https://", "mailto:")


def _pages() -> list[Path]:
    found = subprocess.run(
        ["git", "-C", str(ROOT), "ls-files", "--cached", "--others", "--exclude-standard", "*.md"],
        capture_output=True,
        text=True,
        check=True,
    )
    return [ROOT / line for line in found.stdout.splitlines() if (ROOT / line).exists()]


def broken_links(page: Path) -> list[str]:
    """Links of a page that lead nowhere."""
    broken = []
    for link in links_of(page.read_text(encoding="utf-8")):
        if link.startswith(_ELSEWHERE):
            continue
        name, _, anchor = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        is_page = target.suffix == ".md" and target.is_file()
        has_anchor = not anchor or (is_page and anchor in anchors_of(target.read_text(encoding="utf-8")))
        if not (target.exists() and has_anchor):
            broken.append(link)
    return broken


@pytest.mark.parametrize("page", _pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_of_a_page_leads_to_a_file_and_heading_that_are_there(page: Path) -> None:
    assert broken_links(page) == []


def test_a_link_to_a_file_or_heading_that_is_missing_is_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# The edge's disk\n## Twice\n## Twice\n[a](#the-edges-disk) [b](#twice-1) [c](page.md#twice) ![d](.)\n"
        "[e](#twice-2) [f](gone.md) [`g`](page.md#gone) [h](https://example.org/#x)\n```sh\n[i](gone)\n```\n",
        encoding="utf-8",
    )
    assert broken_links(page) == ["#twice-2", "gone.md", "page.md#gone"]
