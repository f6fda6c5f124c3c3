"""Configures Sphinx for `make docs`. The pages are plain Markdown, so they also read well in the repository."""

import re

from sphinx.application import Sphinx

project = html_title = "Tidegate"
root_doc = "README"
extensions = ["myst_parser"]
myst_heading_anchors = 4
highlight_language = "none"
smartquotes = False  # they would turn --option into a dash
suppress_warnings = ["misc.highlighting_failure"]
html_theme = "furo"
html_show_copyright = html_copy_source = False


def _add_sidebar(_app: Sphinx, page: str, source: list[str]) -> None:
    """Make each section of an index a group in the sidebar, with the pages that the section lists."""
    if not page.endswith("README"):
        return
    for section in source[0].split("\n## ")[1:]:
        pages = "\n".join(re.findall(r"^- \[.*?\]\((\S+?)\.md\)", section, re.MULTILINE))
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n\n{pages}\n```\n"


def _show_examples(_app: Sphinx, _page: str, source: list[str]) -> None:
    """Show an example's text after each paragraph that starts with a link to it. The link downloads the file."""
    paragraph = r"(?<=\n\n)\[[^]]+\]\(((?:\.\./)+examples/\S+?\.(py|sh|sql|toml))\).*\n(?:.+\n)*"
    source[0] = re.sub(paragraph, r"\g<0>\n```{literalinclude} \1\n:language: \2\n```\n", source[0])


def setup(app: Sphinx) -> None:
    """Register with Sphinx, which then also reports each page that no index lists."""
    app.connect("source-read", _add_sidebar)
    app.connect("source-read", _show_examples)
