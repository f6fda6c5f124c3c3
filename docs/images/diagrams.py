"""Draws each `NAME.dot` of this folder as `NAME.svg`, with Graphviz. `make picture` runs it.

All diagrams get the same fonts and colours, so a source says only what there is to see. A picture ends with the hash of
its source, by which a test finds a picture that was not drawn again.
"""

import hashlib
import shutil
import subprocess
from pathlib import Path

STYLE = {
    "G": {"fontname": "Helvetica", "fontsize": "13", "color": "#c5ccd6", "fillcolor": "#f3f5f8", "pad": "0.15"},
    "N": {"fontname": "Helvetica", "fontsize": "12", "shape": "box", "style": "filled", "fillcolor": "white"},
    "E": {"fontname": "Helvetica", "fontsize": "11", "color": "#1565c0"},
}
"""Graphviz's default attributes for graphs, nodes and edges."""


def mark_of(source: Path) -> str:
    """Return the last line of the picture of this source."""
    return f"<!-- drawn from {source.name}, SHA-256 {hashlib.sha256(source.read_bytes()).hexdigest()} -->\n"


def main() -> None:
    """Draw the diagrams whose source has changed."""
    options = [f"-{kind}{name}={value}" for kind, values in STYLE.items() for name, value in values.items()]
    for source in sorted(Path(__file__).parent.glob("*.dot")):
        picture = source.with_suffix(".svg")
        if picture.exists() and picture.read_text("utf-8").endswith(mark_of(source)):
            continue
        if not shutil.which("dot"):
            raise SystemExit(f"error: {source.name} needs Graphviz\nhint: run: sudo apt install graphviz")
        drawn = subprocess.check_output(["dot", "-Tsvg", *options, source], encoding="utf-8")
        picture.write_text(drawn[drawn.index("<svg") :] + mark_of(source), "utf-8")


if __name__ == "__main__":
    main()
