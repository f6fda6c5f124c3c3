"""Writes, reads and compares the lists in `released/`. Each has what its release added to the public interface.

After you add a release to `tests/support/commits.py`, run `python -m tests.compatibility.lists`. It needs PostgreSQL.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.commits import RELEASES
from tests.support.homes import private_home
from tests.support.postgres import Postgres

_FOLDER = Path(__file__).parent
_COMMAND = "python -m tests.compatibility.lists"


def file_of(release):
    return _FOLDER / "released" / f"{release.name}.txt"


def read_list(release):
    if not file_of(release).exists():
        raise LookupError(f"release {release.name} has no list of its interface; run `{_COMMAND}`")
    lines = (line.partition(" |") for line in file_of(release).read_text("utf-8").splitlines()[1:])
    return {subject: set(words.split()) for subject, _, words in lines}


def _required(words):
    return {word for word in words if word.startswith("!")}


def breaks(released, current):
    """Describe each difference that could break a program that was written for `released`."""
    found = []
    for subject, words in released.items():
        if subject not in current:
            found.append(f"{subject} is gone")
        else:
            found += [f"{subject} has lost {word}" for word in words - _required(words) - current[subject]]
            found += [f"{subject} now requires {word[1:]}" for word in _required(current[subject]) - words]
    return sorted(found)


def _describe(release, dsn):
    with tempfile.TemporaryDirectory() as home:
        variables = os.environ | private_home(Path(home)) | {"PYTHONPATH": release.python_path()}
        printed = json.loads(subprocess.check_output([sys.executable, _FOLDER / "interface.py", dsn], env=variables))
    assert Path(printed["source"]).is_relative_to(release.tree())
    return {subject: set(words) for subject, words in printed["interface"].items()}


def derive_lists(postgres):
    """Yield each release with the text of its list, which comes from the release's own code."""
    before = {}
    for release in RELEASES:
        lines = [f"# What {release.name} added. Made by `{_COMMAND}`; do not edit. ../interface.py explains the words."]
        described = _describe(release, postgres.new_database())
        for subject, words in sorted(described.items()):
            if words != before.get(subject):
                lines.append(" ".join([subject, "|", *sorted(words - before.get(subject, set()) | _required(words))]))
        yield release, "\n".join([*lines, ""])
        before = described


if __name__ == "__main__":
    with Postgres() as server:
        for one, text in derive_lists(server):
            file_of(one).write_text(text, "utf-8")
