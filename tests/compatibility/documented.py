"""Writes, reads and compares `documented.txt`, the list of what the latest release's manual and help show.

The release's own code describes its interface, and its manual decides which Python names, metrics and SQL objects stay
in the list. That choice goes by words, so read the list's difference after `python -m tests.compatibility.documented`.
The command needs PostgreSQL.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.commits import RELEASES
from tests.support.homes import private_home
from tests.support.postgres import Postgres

FILE = Path(__file__).with_name("documented.txt")
_COMMAND = "python -m tests.compatibility.documented"
_NOT_THE_MANUAL = ("docs/development/", "docs/reference/compatibility.md")
"""These pages describe internal tables and files too."""
_ALSO_ON = {"Outcome": "docs/reference/command-delivery.md"}
"""A page is about a class if its code has the name. These pages list a class's attributes without naming it."""
_FENCED = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
_PYTHON_WORD = re.compile(r"\.(?P<member>[a-z]\w*)|(?P<keyword>\w+)=.*")


def _header(release):
    return f"# What {release.name} documents. Made by `{_COMMAND}`; do not edit. interface.py explains the words."


def read_list(release=RELEASES[-1]):
    """Return the words of each subject. Raises `LookupError` if the list is not that release's."""
    header, *lines = FILE.read_text("utf-8").splitlines()
    if header != _header(release):
        raise LookupError(f"{FILE.name} is not the list of release {release.name}; run `{_COMMAND}`")
    return {subject: set(words.split()) for subject, _, words in (line.partition(" |") for line in lines)}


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


def manual_in(tree):
    """Return the text of each user's page and example, by its path."""
    files = [tree / "README.md", *tree.glob("docs/**/*.md"), *tree.glob("docs/grafana/*"), *tree.glob("examples/**/*")]
    paths = {file.relative_to(tree).as_posix(): file for file in files if file.is_file() and file.suffix != ".pyc"}
    return {
        path: file.read_text("utf-8", errors="replace")
        for path, file in paths.items()
        if not path.startswith(_NOT_THE_MANUAL)
    }


def _python_of(path, text):
    """Return a page's programs in Python, and what it has between backticks."""
    if not path.endswith(".md"):
        return text if path.endswith(".py") else ""
    programs = [program for language, program in _FENCED.findall(text) if language == "python"]
    return "\n".join([*programs, *re.findall(r"`[^`\n]+`", _FENCED.sub("", text))])


def _shown_python(subject, words, codes):
    """Return the words that the pages about a class or a function show, or None if they don't show the subject."""
    name, is_call, method = re.search(r"\.([A-Z]\w*|\w+(?=$|\(| result))(\(\))?(?:\.(\w+))?", subject).groups()
    has_name = re.compile(rf"\b{name}\b|\b{name.lower()}\.[a-z]").search
    code = "\n".join(one for path, one in codes.items() if has_name(one) or path == _ALSO_ON.get(name))
    fields = " ".join(re.findall(rf"`{name}\(([\w, ]+)\)`", code))  # as in `DeviceId(edge, device)`

    def is_shown(word):
        if not (found := _PYTHON_WORD.fullmatch(word)):
            return True
        if member := found["member"]:
            return bool(re.search(rf"[.`]{member}\b", code)) or member in fields.replace(",", " ").split()
        return bool(re.search(rf"\b{found['keyword']}=|`{found['keyword']}`", code))

    if not code or (method and not is_shown(f".{method}")):
        return None
    if is_call and f"{name}(" not in code:  # the manual never makes such an object itself
        return None
    return set(filter(is_shown, words))


def documented(described, manual):
    """Cut a description down to what a manual shows. Commands and settings are all in the help."""
    codes = {path: _python_of(path, text) for path, text in manual.items()}
    text = "\n".join(manual.values())
    functions = set(re.findall(r"(\w+)\(", text))
    names = set(re.findall(r"\w+", re.sub("ON FUNCTION .*", "", text)))  # a function may have a table's name
    found = {}
    for subject, words in described.items():
        match subject.split():
            case ["python", *_]:
                found[subject] = _shown_python(subject, words, codes)
            case ["sql", "function", call, *_]:
                found[subject] = words if call.partition("(")[0] in functions else None
            case ["metric", name] | ["sql", _, name]:
                found[subject] = words if name in names else None
            case _:
                found[subject] = words
    return {subject: words for subject, words in found.items() if words is not None}


def derive_list(postgres):
    """Return the text of the list, from the latest release's code and manual."""
    release = RELEASES[-1]
    command = [sys.executable, Path(__file__).with_name("interface.py"), postgres.new_database()]
    with tempfile.TemporaryDirectory() as home:
        variables = os.environ | private_home(Path(home)) | {"PYTHONPATH": release.python_path()}
        printed = json.loads(subprocess.check_output(command, env=variables))
    assert Path(printed["source"]).is_relative_to(release.tree())
    shown = documented(printed["interface"], manual_in(release.tree()))
    lines = [" ".join([subject, "|", *sorted(words)]) for subject, words in sorted(shown.items())]
    return "\n".join([_header(release), *lines, ""])


if __name__ == "__main__":
    with Postgres() as server:
        FILE.write_text(derive_list(server), "utf-8")
