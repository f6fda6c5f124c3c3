"""Prints the libraries that Tidegate needs. The arguments are the path of pyproject.toml and the names of extras.

With this list, the Dockerfile installs the libraries before it copies the source.
"""

import sys
import tomllib
from pathlib import Path

project = tomllib.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))["project"]
libraries, extras = set(project["dependencies"]), sys.argv[2:]
while extras:
    for requirement in project["optional-dependencies"][extras.pop()]:
        if requirement.startswith("tidegate["):
            extras += requirement.removeprefix("tidegate[").removesuffix("]").split(",")
        else:
            libraries.add(requirement)
print(*sorted(libraries), sep="\n")
