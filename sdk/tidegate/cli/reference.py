"""Writes the reference pages, for `python -m tidegate.cli.reference DIRECTORY`."""

import sys
from pathlib import Path

from tidegate_cli.commands.reference import write_pages

if __name__ == "__main__":
    write_pages(Path(sys.argv[1]))
