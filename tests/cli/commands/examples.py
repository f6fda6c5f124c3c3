"""Reads the examples in a command's help.

Those that work while `tidegate dev` runs come first. A line `# Needs ...:` applies to the examples up to the next one.
"""

import re
import shlex
from typing import NamedTuple

_SHELL = frozenset({"|", ">", "<"})


class Example(NamedTuple):
    line: str
    need: str

    @property
    def words(self):
        """The arguments of `tidegate`, without what the shell does before and after it."""
        words = shlex.split(self.line.replace("<(", "").replace(")", ""))
        end = next((place for place, word in enumerate(words) if word in _SHELL), len(words))
        return tuple(words[words.index("tidegate") + 1 : end])


def examples_in(text):
    found, need = [], ""
    for line in map(str.strip, text.partition("Examples:\n")[2].split("\n\n")[0].splitlines()):
        if line.startswith("#"):
            assert re.fullmatch(r"# Needs .+:", line), f"write `# Needs ...:` in place of {line!r}"
            need = line.removeprefix("# Needs ").removesuffix(":")
        else:
            found.append(Example(line, need))
    return found
