"""Types the commands of the manual on a lab's machines, and checks the output that the manual quotes."""

import re
from pathlib import Path
from typing import Final

from tests.machines.lab import Lab
from tests.machines.roots import CHECKOUT
from tests.support.machines import Step, is_quoted, steps_of
from tests.support.markdown import blocks_of

README: Final = "../README"
_TOKEN: Final = re.compile(r"\beyJ[\w=-]+\.\.\.")
"""How the manual abbreviates a token that an earlier command printed."""


def commands_of(page: str, heading: str, tree: Path = CHECKOUT) -> list[Step]:
    """The commands below a heading of a page, such as "install/software", up to the next heading."""
    text = (tree / f"docs/{page}.md").read_text("utf-8")
    sections = re.split(r"^(?=#{2,3} )", text, flags=re.MULTILINE)
    (section,) = (one for one in sections if one.partition("\n")[0].lstrip("# ") == heading)
    steps = []
    for block in blocks_of(section):
        if block.language == "console":
            steps += steps_of(block.text)
        elif block.language == "sh" and page != README:  # there, it is the alternative with pip
            steps += [Step("", line, ()) for line in block.text.replace("\\\n", "").splitlines()]
    assert steps, f"{page} has no commands below {heading!r}"
    return steps


def follow(
    lab: Lab, page: str, heading: str, *, on: str = "", tree: Path = CHECKOUT, replacing: dict[str, str] | None = None
) -> str:
    """Type a section's commands, on the machine `on` or else on the one in the prompt. Returns all their output.

    With the `tree` of a release, the page is that release's.
    """
    printed = ""
    for step in commands_of(page, heading, tree):
        command = _TOKEN.sub(lambda _: re.findall(r"\beyJ\S+", printed)[-1], step.command)  # noqa: B023
        for old, new in (replacing or {}).items():
            command = command.replace(old, new)
        output = lab[on or step.machine].run(command)
        assert is_quoted(step.quoted, output), f"{page} quotes {step.quoted} for `{command}`, which printed:\n{output}"
        printed += f"{output}\n"
    return printed
