"""Installs a version of the edge with apt, watches its trial, and rolls it back. tidegate-upgrade.service runs it.

    download --> DOWNLOADING --> DOWNLOADED      install --> INSTALLING --> TRIAL --keep--> FINISHING --> UPGRADED
                      |                                          |            |
               WAITING or FAILED                                 +--> ROLLING_BACK --> ROLLED_BACK

It runs as root, from a copy outside the package, on the system's Python, and imports only the standard library. So it
still works when the new package or its interpreter is broken or half unpacked. Debian 12 has Python 3.11, so this file
uses no later feature. Each phase is on disk before it begins, and the next boot completes it.

The edge is not trusted. Its only input is one line that matches `_REQUEST`. A new version speaks to the previous
version's copy of this file, so requests and phases may be added, but never changed.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, NamedTuple

PACKAGE: Final = "tidegate-edge"
HOME: Final = Path("/var/lib/tidegate-upgrade")
"""Only root writes here, and the edge reads `STATE`."""
PROGRAM: Final = HOME / "installer.py"
STATE: Final = HOME / "state.json"
REQUEST: Final = Path("/var/lib/tidegate/edge/upgrade-request")
SETTINGS: Final = Path("/etc/tidegate/upgrade.toml")
SOURCES: Final = Path("/etc/apt/sources.list.d/tidegate.list")

TRIAL_S: Final = 600
START_S_MAX: Final = 120
"""A new version that has not started after this long is hanging."""
TRIAL_STARTS_MAX: Final = 3
"""One reboot during a trial may be a power cut. This many suggest that the new version causes them."""

_UNIT: Final = "tidegate-edge.service"
CODE: Final = Path("/usr/lib/tidegate")
_PREVIOUS: Final = HOME / "previous.deb"
_TREE: Final = HOME / "previous"
_RESERVE: Final = HOME / "reserve"
"""Holds the space for a rollback, in case the disk fills up during the trial."""
_LISTS: Final = HOME / "lists"
_SOURCE_LINKS: Final = HOME / "sources"
_ARCHIVES: Final = HOME / "cache/archives"
_SPARE_BYTES: Final = 32 * 1024 * 1024
_COMMAND_S_MAX: Final = 900
_DOWNLOAD_S_MAX: Final = 86_400
_LOCK_WAIT_S: Final = 30
_REASON_LENGTH_MAX: Final = 400
_REQUEST_BYTES_MAX: Final = 65_536
_REQUEST: Final = re.compile(
    rb"(download|install|keep|cancel) ([0-9][0-9a-z.+]{0,63})(?: ([1-9][0-9]{0,12}))?(?: (http://\S+))?\n"
)
_PROXY: Final = re.compile(r"(?a)http://([\w.~%-]+(:[\w.~%-]*)?@)?([\w.-]+|\[[0-9A-Fa-f:.]+\]):[0-9]{1,5}")
_PERMANENT: Final = re.compile(
    r"NO_PUBKEY|BADSIG|Missing key|manipulated|(not|no longer) signed|free space|No space|broken packages"
)
_TOO_EARLY: Final = re.compile(r"--not-after date|not live until|not yet valid|not valid yet", re.IGNORECASE)
_OTHER_CONTENT: Final = re.compile(r"NOSPLIT|NODATA|unexpected size|Hash Sum mismatch")
_HTTP_ERROR: Final = re.compile(r"Failed to fetch \S+ +[3-5]\d\d\b[^;\[]*")
_EXPLAINED: Final = {
    "EXPKEYSIG|Expired on": "the repository's key has expired; at the site, renew the key file of its apt source",
    "Held packages were changed": f"the package is on hold; at the site, run `sudo apt-mark unhold {PACKAGE}`",
}
_APT_OPTIONS: Final = {
    # With a source list and folders of its own, apt fetches only Tidegate's index, and needs none of its locks.
    "Dir::Etc::SourceList": "/dev/null",
    "Dir::Etc::SourceParts": _SOURCE_LINKS,
    "Dir::State::Lists": _LISTS,
    "Dir::Cache": HOME / "cache",
    "Dir::Cache::Archives": _ARCHIVES,
    "Debug::NoLocking": "true",
    "Acquire::AllowInsecureRepositories": "false",
    "Acquire::Languages": "none",
    "Acquire::Max-FutureTime": 20 * 365 * 86_400,  # the clock of a machine without a battery may be years behind
    "APT::Get::AllowUnauthenticated": "false",
    "APT::Get::AutomaticRemove": "false",
    "APT::Install-Recommends": "false",
    "Dpkg::Use-Pty": "false",
}
_APT_INSTALL: Final = ("install", "--yes", "--allow-downgrades", "--no-remove")


class Phase(StrEnum):
    """The step that the installer is in, or the result of its last request."""

    IDLE = "idle"
    DOWNLOADING = "downloading"
    WAITING = "waiting"
    """The request may succeed if it is repeated later."""
    DOWNLOADED = "downloaded"
    INSTALLING = "installing"
    TRIAL = "trial"
    FINISHING = "finishing"
    UPGRADED = "upgraded"
    ROLLING_BACK = "rolling back"
    ROLLED_BACK = "rolled back"
    FAILED = "failed"
    """Nothing was installed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class State:
    """The content of `STATE`."""

    phase: str = Phase.IDLE
    version: str = ""
    reason: str = ""
    cause: str = ""
    """`interrupted` or `timeout`, if a rollback may not be the new version's fault. `clock`, if a download waits."""
    trial_s: int = TRIAL_S
    trial_starts: int = 0

    @property
    def may_roll_back(self) -> bool:
        """Whether the previous version may run next."""
        return self.phase in (Phase.INSTALLING, Phase.TRIAL, Phase.ROLLING_BACK)

    @property
    def is_open(self) -> bool:
        """Whether an installation has begun and has not ended."""
        return self.may_roll_back or self.phase == Phase.FINISHING

    @classmethod
    def read(cls) -> State:
        """Read the file. Without a usable one, the installer is idle."""
        try:
            return cls(**known_fields(cls(), json.loads(STATE.read_bytes())))
        except (OSError, ValueError):
            return cls()


def known_fields(defaults: Any, given: Any) -> dict[str, Any]:
    """Return the fields of a JSON object that the dataclass has, with the same type. Another version may have more."""
    own = json.loads(json.dumps(asdict(defaults)))
    return {name: given[name] for name in own if isinstance(given, dict) and type(given.get(name)) is type(own[name])}


class Request(NamedTuple):
    """The edge's request."""

    step: str
    version: str
    bytes_per_s_max: int | None = None
    """The edge's rate cap. It can only slow a download down."""
    proxy: str = ""
    """The edge's proxy, with a percent-encoded login. apt checks the signature, whichever way a package takes."""

    def encode(self) -> bytes:
        """Return the line."""
        return " ".join(str(word) for word in self if word).encode() + b"\n"

    @classmethod
    def read(cls, path: Path) -> Request | None:
        """Return the request in a file. It is None for any other content, and for a link or a pipe."""
        try:
            with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                found = _REQUEST.fullmatch(file.read(_REQUEST_BYTES_MAX) or b"")
        except OSError:
            return None
        if found is None:
            return None
        step, version, cap, proxy = (word.decode(errors="replace") for word in found.groups(b""))
        return cls(step, version, int(cap) if cap else None, proxy)


class StepError(Exception):
    """A step has failed. `is_temporary` means that it may succeed later."""

    def __init__(self, reason: str, *, is_temporary: bool = False, cause: str = "") -> None:
        super().__init__(reason)
        self.is_temporary, self.cause = is_temporary, cause


class Installer:
    """Carries out requests, and owns `STATE`."""

    def __init__(self) -> None:
        self.state = State.read()

    def run(self) -> None:
        """Complete what was interrupted, and then carry out requests until there is none."""
        if self.state.is_open:
            with _dpkg_lock(_COMMAND_S_MAX / 2):
                self._recover()
        elif self.state.phase == Phase.DOWNLOADING:
            self._enter(Phase.WAITING, reason="the download was interrupted")
        _let_edge_start()
        while os.path.lexists(REQUEST):
            request = Request.read(REQUEST)
            try:
                if request and request.step == "download":
                    self._download(request)
                elif request == Request("install", self.state.version) and self.state.phase == Phase.DOWNLOADED:
                    self._install()
                else:
                    _remove(REQUEST)
            except (StepError, OSError) as error:
                if self.state.is_open:
                    raise  # systemd starts the installer again
                failure = error if isinstance(error, StepError) else StepError(str(error))
                _remove(_RESERVE, _PREVIOUS, _TREE)
                is_pending = Request.read(REQUEST) == request
                self._enter(
                    Phase.WAITING if failure.is_temporary else Phase.FAILED, reason=str(error), cause=failure.cause
                )
                if is_pending:
                    _remove(REQUEST)

    def _enter(self, phase: Phase, **changes: Any) -> None:
        """Write the phase, after everything that the previous phase has written."""
        state = replace(self.state, phase=phase, **changes)
        self.state = state = replace(state, reason=" ".join(state.reason.split())[:_REASON_LENGTH_MAX])
        draft = STATE.with_suffix(".new")
        draft.write_text(json.dumps(asdict(state)), encoding="utf-8")
        _sync()
        draft.replace(STATE)
        _sync()
        sys.stderr.write(": ".join(filter(None, (state.version, state.phase, state.reason))) + "\n")

    def _download(self, request: Request) -> None:
        if request.version != self.state.version:
            _remove(_ARCHIVES)
        if request.version != self.state.version or self.state.phase == Phase.FAILED:
            _remove(_LISTS)  # after an index that is dated in the future, apt would ignore the later ones
        self.state = State(version=request.version)
        self._enter(Phase.DOWNLOADING)
        _remove(REQUEST)
        minimum = str(_settings(SETTINGS).get("version_min") or _installed("Version").rpartition("-")[0])
        if subprocess.call(["dpkg", "--compare-versions", _upstream(request.version), "ge", _upstream(minimum)]):
            raise StepError(f"it is below the site's minimum version {minimum}, which is set in {SETTINGS}")
        _link_sources()
        cap = request.bytes_per_s_max
        options = [f"-oAcquire::http::Dl-Limit={min(max(1, cap // 1024), 2**20)}"] if cap else []
        if proxy := _proxy_variables(request.proxy):
            # apt prefers its own default proxy, which can't be updated over the uplink. A proxy for one host stays.
            options += ["-oAcquire::http::Proxy=", "-oAcquire::https::Proxy="]
        for folder in (_LISTS, _ARCHIVES):
            (folder / "partial").mkdir(parents=True, exist_ok=True)

        def fetch(*words: str) -> None:
            try:
                _run(*_apt("apt-get"), *options, *words, timeout_s=_DOWNLOAD_S_MAX, until=REQUEST.exists, **proxy)
            except StepError as error:
                raise _download_error(str(error)) from error

        fetch("update", "--error-on=any")
        fetch(*_APT_INSTALL, "--download-only", _candidate(request.version))
        self._enter(Phase.DOWNLOADED)

    def _install(self) -> None:
        with _dpkg_lock(_LOCK_WAIT_S):
            trial_s = trial_seconds(_settings(SETTINGS).get("trial_s", TRIAL_S))
            candidate = _candidate(self.state.version)
            _run("dpkg", "--configure", "--pending")  # apt refuses to work after any interrupted installation
            _save_previous()
            self._enter(Phase.INSTALLING, trial_s=trial_s)
            _remove(REQUEST)
            try:
                _run(*_apt("apt-get"), *_APT_INSTALL, "--no-download", candidate)
            except StepError as error:
                self._roll_back(f"it could not be installed: {error}")
            else:
                self._try()

    def _recover(self) -> None:
        state = self.state
        if state.phase == Phase.INSTALLING:
            self._roll_back("the installation was interrupted by a reboot or a power cut", "interrupted")
        elif state.phase == Phase.ROLLING_BACK:
            self._roll_back(state.reason, state.cause)
        elif state.phase == Phase.FINISHING:
            self._finish()
        elif state.trial_starts >= TRIAL_STARTS_MAX:
            self._roll_back(f"the machine restarted {state.trial_starts} times during the trial")
        else:
            self._try()

    def _try(self) -> None:
        self._enter(Phase.TRIAL, trial_starts=self.state.trial_starts + 1)
        try:
            _restart_edge()
            self._watch()
        except StepError as error:
            self._roll_back(str(error), error.cause)
        else:
            self._finish()

    def _watch(self) -> None:
        """Return when the edge asks to keep this version. Raises `StepError` if the trial fails."""
        began_s, restarts = time.monotonic(), sys.maxsize
        while (age_s := time.monotonic() - began_s) < self.state.trial_s:
            time.sleep(1)
            lines = _run("systemctl", "show", "--property=SubState,NRestarts,Result,InvocationID", _UNIT).splitlines()
            unit = {name: value for name, _, value in (line.partition("=") for line in lines)}
            restarts = min(restarts, int(unit["NRestarts"]))
            if unit["SubState"].startswith(("auto-restart", "failed")) or int(unit["NRestarts"]) > restarts:
                what = "hung" if unit["Result"] in ("watchdog", "timeout") else "crashed"
                raise StepError(f"it {what}{_last_error(unit['InvocationID'])}")
            if unit["SubState"] == "start" and age_s > min(START_S_MAX, self.state.trial_s - 5):
                raise StepError(f"it hung: it had not started after {age_s:.0f} s")
            if os.path.lexists(REQUEST):
                request = Request.read(REQUEST)
                _remove(REQUEST)
                if request == Request("keep", self.state.version):
                    return
        raise StepError(f"it did not pass its trial within {self.state.trial_s} s", cause="timeout")

    def _finish(self) -> None:
        self._enter(Phase.FINISHING)
        _let_edge_start()
        _remove(_ARCHIVES)
        _clean_up()
        self._enter(Phase.UPGRADED)
        _remove(_PREVIOUS)
        with suppress(StepError, OSError):  # this copy stays unless the new version's installer runs
            _run(CODE / "bin/python", "-I", "-m", "tidegate_admin.machine.remote_upgrades")

    def _roll_back(self, reason: str, cause: str = "") -> None:
        _remove(_RESERVE)
        self._enter(Phase.ROLLING_BACK, reason=reason, cause=cause)
        _run("dpkg", "--unpack", _PREVIOUS)
        # dpkg does not know the files of an interrupted installation, and Python would find them.
        listed = set(_run("dpkg-query", "--listfiles", PACKAGE).splitlines())
        _remove(*(path for path in list(CODE.rglob("*")) if str(path) not in listed))
        with suppress(StepError):  # the files are back, even if the package's script fails
            _run("dpkg", "--configure", PACKAGE)
        _sync()
        _restart_edge()
        _clean_up()
        self._enter(Phase.ROLLED_BACK)
        _remove(_PREVIOUS)


def sources() -> list[Path]:
    """Return the files that name Tidegate's repository, in either of apt's formats."""
    return [file for file in (SOURCES, SOURCES.with_suffix(".sources")) if file.exists()]


def _link_sources() -> None:
    if not (files := sources()):
        raise StepError(f"the site has neither {SOURCES} nor {SOURCES.stem}.sources")
    _remove(_SOURCE_LINKS)
    _SOURCE_LINKS.mkdir()
    for file in files:
        (_SOURCE_LINKS / file.name).symlink_to(file)


def _save_previous() -> None:
    """Build the installed package's file again, because the repository may not have it.

    The packages of its interpreter and its libraries stay installed.

    Raises:
        StepError: the disk lacks the space to install the new version and to roll it back.
    """
    # Bytecode doubles the size of a package.
    previous_bytes = 2 * 1024 * int(_installed("Installed-Size"))
    new_kib = sum(int(_run("dpkg-deb", "--field", deb, "Installed-Size")) for deb in _ARCHIVES.glob("*.deb"))
    needed_bytes = 2 * previous_bytes + 2 * 1024 * new_kib + _SPARE_BYTES
    if (free_bytes := min(shutil.disk_usage(place).free for place in (HOME, CODE))) < needed_bytes:
        raise StepError(f"the disk has {free_bytes // 10**6} MB free, and the upgrade needs {needed_bytes // 10**6} MB")
    _remove(tree := _TREE)
    (tree / "DEBIAN").mkdir(parents=True)
    for path in map(Path, _run("dpkg-query", "--listfiles", PACKAGE).splitlines()):
        if os.path.lexists(path) and not path.is_dir():  # dpkg may be configured to leave out documentation
            (tree / path.parent.relative_to("/")).mkdir(parents=True, exist_ok=True)
            shutil.copy2(path, tree / path.relative_to("/"), follow_symlinks=False)
    for script in map(Path, _run("dpkg-query", "--control-path", PACKAGE).splitlines()):
        shutil.copy(script, tree / "DEBIAN" / script.suffix[1:])
    control = re.sub(
        r"(?m)^(Status|Config-Version|Conffiles):.*\n( .*\n)*", "", _run("dpkg-query", "--status", PACKAGE)
    )
    (tree / "DEBIAN/control").write_text(control, encoding="utf-8")
    _run("dpkg-deb", "-Zgzip", "-z1", "--build", tree, _PREVIOUS)
    _remove(tree)
    _run("apt-mark", "manual", *_dependencies(_installed("Depends")))  # so that `apt autoremove` leaves them
    with _RESERVE.open("wb") as reserve:
        os.posix_fallocate(reserve.fileno(), 0, previous_bytes)


def _clean_up() -> None:
    """Remove the interpreter and the libraries that only the losing version needs, even if they are half unpacked."""
    _remove(_RESERVE)
    used = _dependencies(_installed("Depends"))
    with suppress(StepError):
        for name in _dependencies(_run("dpkg-query", "--show", f"{PACKAGE}-deps-*")) - used:
            _run("dpkg", "--purge", "--force-remove-reinstreq", name)
            _remove(CODE.with_name(name))
        _run("apt-mark", "auto", *used)


def _dependencies(text: str) -> set[str]:
    return set(re.findall(rf"{PACKAGE}-deps-\w+", text))


def _installed(field: str) -> str:
    return _run("dpkg-query", "--show", f"--showformat=${{{field}}}", PACKAGE)


def _upstream(version: str) -> str:
    """Return a version as the packages spell it, without their revision."""
    version = re.sub(r"^(tidegate\S* )?v?|-\d+(\+deb\d+)?$", "", version.strip())
    return version.replace(".dev", "~dev").replace(".post", "+post")


def _candidate(version: str) -> str:
    """Return the argument with which apt installs this version."""
    offered = re.findall(r"\| *(\S+) *\|", _run(*_apt("apt-cache"), "madison", PACKAGE))
    for one in offered:
        if one.rpartition("-")[0] == _upstream(version):
            return f"{PACKAGE}={one}"
    newest = ", ".join(one.rpartition("-")[0] for one in offered[:3]) or "none"
    raise StepError(f"the repository has no such version for this machine (its newest: {newest})")


def _apt(program: str) -> list[str]:
    return [program, *(f"-o{name}={value}" for name, value in _APT_OPTIONS.items())]


def _proxy_variables(url: str) -> dict[str, str]:
    """Return the environment that makes apt use a proxy. There, other users can't read the password."""
    if url and not _PROXY.fullmatch(url):
        raise StepError("apt can't use the edge's proxy; its host must be an IP address or an ASCII name")
    return dict.fromkeys(("http_proxy", "https_proxy"), url) if url else {}


def _download_error(text: str) -> StepError:
    """Classify apt's errors, and put their causes into plain words.

    apt calls a repository "not signed" whenever it could not verify the index, so the other causes come first.
    """
    if _TOO_EARLY.search(text):
        clock = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
        reason = f"the site's clock is behind: at {clock}, the repository's signature or certificate is not valid yet"
        return StepError(reason, is_temporary=True, cause="clock")
    if _OTHER_CONTENT.search(text):
        reason = "the repository's address serves other content, such as a maintenance page or a network's login page"
        return StepError(f"{reason}: {text.partition(';')[0]}", is_temporary=True)
    if status := _HTTP_ERROR.search(text):
        return StepError(status[0], is_temporary=True)
    for pattern, reason in _EXPLAINED.items():
        if re.search(pattern, text):
            return StepError(reason)
    return StepError(text, is_temporary=not _PERMANENT.search(text))


def trial_seconds(given: object) -> int:
    """Read `trial_s`. This file can't import the parser of the other settings. Raises `StepError`."""
    term = r"([0-9]{1,9}(?:\.[0-9]+)?) ?(s|min|m|h|d) ?"
    if isinstance(given, str) and re.fullmatch(f"(?:{term})+", given):
        units_s = {"s": 1, "min": 60, "m": 60, "h": 3_600, "d": 86_400}
        given = round(sum(float(number) * units_s[unit] for number, unit in re.findall(term, given)))
    if type(given) is not int or not 10 <= given <= 86_400:
        raise StepError(f'trial_s in {SETTINGS} must be a whole number from 10 to 86400, or a duration such as "10m"')
    return given


def _settings(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(path.read_text(encoding="utf-8-sig", errors="replace")) if path.exists() else {}
    except tomllib.TOMLDecodeError as error:
        raise StepError(f"{path} can't be read: {error}") from error


def _restart_edge() -> None:
    _run("systemctl", "daemon-reload")
    _run("systemctl", "stop", _UNIT)
    _run("systemctl", "start", "--no-block", _UNIT)
    _let_edge_start()


def _let_edge_start() -> None:
    """Tell systemd that the package is whole. At boot, the edge waits for that."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(b"READY=1", re.sub("^@", "\0", address))


def _last_error(invocation: str) -> str:
    with suppress(StepError):
        match = f"_SYSTEMD_INVOCATION_ID={invocation}"
        lines = _run("journalctl", "--quiet", "--output=cat", "--priority=err", "--lines=5", match).splitlines()
        return "".join([f": {line}" for line in lines if line.strip() and not line.startswith("hint:")][-1:])
    return ""


@contextmanager
def _dpkg_lock(wait_s: float) -> Iterator[None]:
    """Hold the lock of dpkg's frontends, so that unattended-upgrades can't get in the way of a rollback."""
    deadline_s = time.monotonic() + wait_s
    with Path("/var/lib/dpkg/lock-frontend").open("ab") as lock:
        while True:
            with suppress(BlockingIOError, PermissionError):
                fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if time.monotonic() > deadline_s:
                raise StepError("another program is installing packages", is_temporary=True)
            time.sleep(1)
        yield


def _run(
    *command: object, timeout_s: float = _COMMAND_S_MAX, until: Callable[[], bool] = lambda: False, **variables: str
) -> str:
    """Run a program, and return its output. Raises `StepError` if it fails, takes too long, or `until` stops it."""
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"} | variables
    environment |= {"LC_ALL": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive", "DPKG_FRONTEND_LOCKED": "1"}
    deadline_s, words = time.monotonic() + timeout_s, list(map(str, command))
    with tempfile.TemporaryFile("w+", errors="replace", dir="/run") as output:  # /run works on a full disk
        streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        process = subprocess.Popen(words, env=environment, start_new_session=True, **streams)
        while process.poll() is None:
            with suppress(subprocess.TimeoutExpired):
                process.wait(1)
            if process.returncode is None and (until() or time.monotonic() > deadline_s):
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
                raise StepError(f"{words[0]} was stopped before it had finished")
        output.seek(0)
        text = output.read()
    if process.returncode:
        sys.stderr.write(text[-4_000:])
        raise StepError(_errors_in(text) or f"{words[0]} failed")
    return text


def _errors_in(output: str) -> str:
    """Return the first unmet dependency and the first errors that a program has printed, without passwords."""
    unmet = re.findall(r"(?m)^ (\S+ : (?:PreDepends|Depends|Breaks|Conflicts): .*)", output)
    errors = re.findall(r"(?m)^(?:[EW]:|dpkg: error|error:|\w+Error:) (.*)", output) or output.splitlines()[-1:]
    return re.sub(r"://[^/\s]*@", "://", "; ".join(unmet[:1] + errors[:3]))


def _remove(*paths: Path) -> None:
    for path in paths:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def _sync() -> None:
    """Flush the installer's state, the package, its unit, and the removal of a request."""
    _run("sync", "--file-system", *filter(Path.exists, (HOME, CODE, SETTINGS.parent, REQUEST.parent)))


if __name__ == "__main__":
    if sys.argv[1:] != ["--check"]:
        Installer().run()
