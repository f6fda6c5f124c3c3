"""Runs the commands of an operator's page. Each machine of the page is a directory and an address on this machine.

`/etc`, `/var` and `/tmp` are folders of the machine, 10.0.x.y is 127.n.x.y with the same ports, `sudo` is left out, and
of systemd there is what pages use: units from packaging/systemd/ are started by their ExecStart, and end by SIGTERM.
`tidegate COMPONENT install` and `uninstall` only start and stop such a unit.
`scp FILES MACHINE:FOLDER` copies to the machine's directory.
"""

import os
import re
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from tests.support.forking.client import VARIABLE
from tests.support.forking.running import search_path
from tests.support.homes import clean_environment, private_home
from tests.support.markdown import blocks_of
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate_admin.trust.contexts.store import Context, ContextFile

UNITS: Final = Path(__file__).parents[2] / "packaging" / "systemd"
INSTALLED: Final = "/opt/tidegate/bin/tidegate"
"""Where the units look for the command."""

COMMAND_TIMEOUT_S: Final = 60
OUTPUT_TIMEOUT_S: Final = 60.0
"""For a command to print what is quoted: what it asks about may still be under way, as an operator would wait for."""

_PROMPT = re.compile(r"^((?:[a-z][a-z0-9-]*)?\$) (.*)$")
_FILE = re.compile(r"# (?P<machine>[\w-]+): (?P<path>[\w/.-]+)(?P<appended>, appended)?\n")
_READY: Final = {"core": "core_ready", "bridge": "bridge_listens", "edge": "edge.ready"}
_NUMBER = re.compile(r"\d[\d.,]*\d|\d")


@dataclass(frozen=True, slots=True)
class Step:
    """A command, the machine it is typed on (empty: any), and what the page quotes of its output."""

    machine: str
    command: str
    quoted: tuple[str, ...]


def steps_of(block: str) -> Iterator[Step]:
    """The commands of a block that shows a terminal; a line that ends in a backslash goes on in the next."""
    machine, command, quoted, goes_on = "", "", list[str](), False
    for line in block.splitlines():
        prompt = _PROMPT.match(line)
        if goes_on:
            command += " " + line.strip()
        elif prompt is not None:
            if command:
                yield Step(machine, command, tuple(quoted))
            machine, command, quoted = prompt[1][:-1], prompt[2], []
        else:
            assert command, f"{line!r} stands before the first prompt"
            quoted.append(line)
            continue
        goes_on = command.endswith("\\")
        command = command.removesuffix("\\").rstrip()
    if command:
        yield Step(machine, command, tuple(quoted))


def is_quoted(quoted: Iterable[str], printed: str) -> bool:
    """Whether the lines that are quoted were printed, in this order; `...` stands for anything.

    Numbers of one or two digits have to be the same; longer ones, and those with a point, are times and sizes.
    """
    lines = iter(printed.splitlines())
    return all(any(re.fullmatch(_pattern(line), found.strip()) for found in lines) for line in quoted if line != "...")


def _pattern(line: str) -> str:
    return ".*".join(_literal(piece) for piece in line.strip().split("..."))


def _literal(piece: str) -> str:
    words, at = "", 0
    for number in _NUMBER.finditer(piece):
        words += re.escape(piece[at : number.start()])
        words += r"[\d.,]+" if len(number[0]) > 2 else number[0]
        at = number.end()
    return re.sub(r"(\\ )+", r"\\s+", words + re.escape(piece[at:]))


class Machines:
    """Machines by name, and the services that run on them."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._network = _free_network()
        self._services: dict[tuple[str, str], Process] = {}
        self._environment = clean_environment() | {
            "PATH": search_path(),
            "COLUMNS": "120",
            **private_home(directory),
        }
        # The pages assume a current context, as `tidegate server install` saves one.
        core = ",".join(f"{self._network}.0.{node}:9092" for node in (1, 2, 3))
        ContextFile.of_machine(directory).save(Context(name="gateway", core=core), use=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self._services.values():
            process.__exit__(kind, error, trace)

    def home(self, machine: str) -> Path:
        """The machine's directory."""
        home = self._directory / (machine or "anywhere")
        for name in ("etc/tidegate", "var/lib/tidegate", "tmp"):
            (home / name).mkdir(parents=True, exist_ok=True)
        return home

    def here(self, text: str, machine: str = "") -> str:
        """A command, a setting or an output as it is on this machine."""
        text = re.sub(r"(?<![\w./])/(etc|var|tmp)/", rf"{self.home(machine)}/\1/", text)
        return text.replace("10.0.", f"{self._network}.")

    def write(self, machine: str, path: str, text: str, *, appended: bool = False) -> None:
        """Make a file, as an operator does with an editor."""
        with Path(self.here(path, machine)).open("a" if appended else "w", encoding="utf-8") as file:
            file.write(self.here(text, machine))

    def service(self, machine: str, unit: str) -> Process:
        """A unit's process."""
        return self._services[machine, unit]

    def follow(self, text: str) -> None:
        """Write the files that a page shows, and type its commands."""
        for block in blocks_of(text):
            if block.language in {"toml", "conf"}:
                file = _FILE.match(block.text)
                assert file is not None, block.text
                self.write(file["machine"], file["path"], block.text, appended=file["appended"] is not None)
            elif block.language == "console":
                for step in steps_of(block.text):
                    self.run(step)

    def run(self, step: Step) -> str:
        """Type a command; again and again where the page quotes what comes of it, until that is so."""
        first = printed = ""

        def tried() -> bool:
            nonlocal first, printed
            code, printed = self._type(step)
            first = first or printed
            if not step.quoted:
                assert code == 0, f"{step.command}\n{printed}"
            return is_quoted((self.here(line, step.machine) for line in step.quoted), printed)

        try:
            wait_until(tried, OUTPUT_TIMEOUT_S, f"{step.machine}$ {step.command}")
        except AssertionError as error:
            wanted = "\n".join(step.quoted)
            outputs = f"--- printed first\n{first[-2000:]}\n--- printed last\n{printed[-6000:]}"
            raise AssertionError(f"{error}\n--- quoted\n{wanted}\n{outputs}") from None
        return printed

    def _type(self, step: Step) -> tuple[int, str]:
        command = step.command.removeprefix("sudo ")
        words = shlex.split(command)
        if words[0] == "systemctl":
            return self._systemctl(step.machine, words[1], words[-1])
        if words[0] == "tidegate" and words[2:3] in (["install"], ["uninstall"]):
            assert len(words) == 3, "options are not simulated"
            if words[2] == "uninstall":
                return self._systemctl(step.machine, "stop", f"tidegate-{words[1]}")
            return self._install(step.machine, words[1])
        if words[0] == "journalctl":
            return self._journalctl(step.machine, words)
        command = self.here(command, step.machine)
        if words[0] == "scp":
            machine, _, folder = words[-1].partition(":")
            place = Path(self.here(folder, machine))
            place.mkdir(parents=True, exist_ok=True)
            command = f"cp {' '.join(words[1:-1])} {place}"
        time.sleep(0.1)  # it may be the second time
        done = subprocess.run(
            ["bash", "-c", command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=self.home(step.machine),
            env=self._environment,
            text=True,
            check=False,
            timeout=COMMAND_TIMEOUT_S,
        )
        return done.returncode, done.stdout

    def _install(self, machine: str, component: str) -> tuple[int, str]:
        """Start a unit and wait until it is ready, unless it is a node that may need the other voters first."""
        unit, ready = f"tidegate-{component}", _READY[component]
        before = self.service(machine, unit).output().count(ready) if (machine, unit) in self._services else 0
        is_founder = component == "core" and not any(ready in one.output() for one in self._services.values())
        is_running = (machine, unit) in self._services and self._services[machine, unit].running()
        result = self._systemctl(machine, "restart" if is_running else "start", unit)
        if not is_founder:
            wait_until(lambda: self.service(machine, unit).output().count(ready) > before, OUTPUT_TIMEOUT_S, ready)
        return result

    def _systemctl(self, machine: str, verb: str, unit: str) -> tuple[int, str]:
        assert verb in {"enable", "start", "stop", "restart"}, verb
        if verb in {"stop", "restart"}:
            process = self._services[machine, unit]
            assert process.terminate(int(unit_setting(unit, "TimeoutStopSec"))) == 0, process.output()
        if verb != "stop":
            words = shlex.split(self.here(unit_setting(unit, "ExecStart"), machine))
            assert words[0] == INSTALLED, words
            state = self.home(machine) / "var/lib" / unit_setting(unit, "StateDirectory")
            state.mkdir(mode=0o700, parents=True, exist_ok=True)
            command = [sys.executable, "-m", "tidegate", *words[1:]]
            log = self.home(machine) / f"{unit}.log"
            # The pages state each service's memory, which a forked process would exceed.
            self._services[machine, unit] = Process(command, log, self._environment | {VARIABLE: ""})
        return 0, ""

    def _journalctl(self, machine: str, words: list[str]) -> tuple[int, str]:
        assert {"-u", "-o"} <= set(words), words
        lines = self._services[machine, words[words.index("-u") + 1]].output().splitlines()
        if "-n" in words:
            lines = lines[-int(words[words.index("-n") + 1]) :]
        return 0, "\n".join(lines)


def unit_setting(unit: str, name: str) -> str:
    """The one value of a setting in a unit's file."""
    text = (UNITS / f"{unit}.service").read_text(encoding="utf-8")
    (value,) = re.findall(rf"^{name}=(.*)$", text, re.MULTILINE)
    return str(value)


def _free_network() -> str:
    """The first half of addresses in 127.0.0.0/8 that nobody listens on; another one in each process of tests."""
    for attempt in range(200):
        network = f"127.{20 + (os.getpid() + attempt) % 200}"
        with socket.socket() as probe:
            try:
                probe.bind((f"{network}.0.1", 9092))
            except OSError:
                continue
        return network
    raise AssertionError("port 9092 is taken on all of 127.0.0.0/8")
