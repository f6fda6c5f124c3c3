"""Joins a machine with the token file that it finds at boot, and puts such a file into an image.

The token is deleted last, and every step before can be repeated. So after a power cut, the next boot completes the job.
"""

import os
import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from tidegate_admin.install import systemd
from tidegate_admin.install.copied_card import Step, next_step, note_token_deleted
from tidegate_admin.install.edge import join_site, site_of, stop_edge
from tidegate_admin.install.installation import Installation, holds_password, shipped
from tidegate_admin.install.token_file import parse_token_file
from tidegate_admin.notices import Notice
from tidegate_admin.settings.loading import SettingsError, dotted
from tidegate_admin.trust.enrolment import ApprovalPendingError, site_settings
from tidegate_runtime.files import read_text, replace_file
from tidegate_runtime.readiness import announce_ready
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError

UNIT: Final = "tidegate-join.service"
TOKEN_FILE: Final = "tidegate-token"
"""The file's name may go on, because Windows adds `.txt` and then hides it."""
REPORT_FILE: Final = "tidegate-join.log"

_FOLDERS: Final = ("boot/firmware", "boot", "etc/tidegate")
_FILE_BYTES_MAX: Final = 64 * 1024
_PAUSE_S_MAX: Final = 50.0
_REFUSED_PAUSE_S_MAX: Final = 300.0
"""Each attempt costs about 20 kB, and a refused machine may go on for months."""


class JoinRetries:
    """Decides what to report after a failed attempt to join, and when to try again. `lead` starts each report."""

    def __init__(self, lead: str) -> None:
        self._lead, self._reported, self._pause_s = lead, "", 1.0

    def news(self, error: Exception) -> str:
        """Return the report, which is empty if the reason is the same as before."""
        before = self._reported
        self._reported = f"{self._lead}: {error}" + f"; {getattr(error, 'hint', '')}".rstrip("; ")
        return "" if self._reported == before else self._reported

    def pause_s(self, error: Exception) -> float:
        """Return the time until the next attempt."""
        is_final = isinstance(error, RefusedError) and not isinstance(error, ApprovalPendingError)
        self._pause_s = min(1.5 * self._pause_s, _REFUSED_PAUSE_S_MAX if is_final else _PAUSE_S_MAX)
        return self._pause_s * random.uniform(0.5, 1.0)


def is_reusable(token: str) -> bool:
    """Whether a text has the form of a reusable token."""
    return token.count(".") > 1


def prepare_image(installation: Installation, token: str, given: Mapping[str, str]) -> Path:
    """Make an image that is not running join at its first boot, and return its token file. No key is created.

    Raises:
        TidegateError, OSError: the token or a setting is invalid, or the image is that of a site.
    """
    own = site_settings(token, installation.on_machine(installation.state / "tls")) | {"id": "a-new-site"}
    if (site := site_of(installation)) or any(installation.state.glob("tls/*.key")):
        raise ConfigError(
            f"{installation.root} has the key of {site or 'a site'}, which all copies of it would share",
            hint="start from an image that has never booted with a token",
        )
    text = with_values(installation.settings_with({**given, **own}, {}), dict.fromkeys(own))  # each copy adds those
    program = systemd.unit_program(installation.program)
    installation.config.parent.mkdir(parents=True, exist_ok=True)
    installation.config.unlink(missing_ok=True)
    replace_file(installation.config, text.encode(), mode=0o600 if holds_password(text) else 0o644)
    if not (installation.root / "usr/lib/systemd/system" / UNIT).exists():  # the Debian packages have it
        unit, shipped_text = installation.unit.with_name(UNIT), read_text(shipped("systemd") / UNIT)
        unit.parent.mkdir(parents=True, exist_ok=True)
        replace_file(unit, shipped_text.replace("/usr/lib/tidegate/bin/tidegate", program).encode(), mode=0o644)
        systemd.enable_in_image(unit)
    replace_file(file := installation.config.with_name(TOKEN_FILE), f"{token}\n".encode(), mode=0o600)
    return file


def join_at_boot(
    installation: Installation, notify: Callable[[Notice], None], sleep: Callable[[float], None] = time.sleep
) -> str | None:
    """Try until the machine has joined, start the edge, and return the site's name. None means that there is no token.

    The token file and the host name are read for each attempt, so they can be corrected meanwhile.
    """
    retries, is_stopped, notices = JoinRetries("this machine has not joined yet"), False, list[Notice]()
    while files := _token_files(installation.root):
        try:
            is_stopped |= _stop_edge_of_copy(installation, files[0])
            announce_ready(None)  # the edge's start at boot waits for this
            site = _join_with(installation, files[0], notices.append)
            if installation.has_systemd:
                installation.start()
        except (TidegateError, OSError) as error:
            if text := retries.news(error):
                notify(Notice("warning", text))
                _report(files[0], text)
            sleep(retries.pause_s(error))
            continue
        for notice in notices:
            notify(notice)
        _report(files[0], "\n".join([f"this machine has joined as {site}", *(notice.text for notice in notices)]))
        _delete_tokens(installation, files, notify)
        return site
    announce_ready(None)
    if is_stopped and installation.has_systemd:  # somebody has deleted the token, so the machine stays what it was
        installation.start()
    return None


def _stop_edge_of_copy(installation: Installation, file: Path) -> bool:
    """Until a copy has joined, its edge would send and store events in the first site's name."""
    with suppress(TidegateError, OSError):  # the attempt to join reports it
        token, _ = read_token_file(file)
        if next_step(installation, site_of(installation), token, is_at_boot=True) is Step.JOIN_AS_COPY:
            stop_edge(installation)
            return True
    return False


def _join_with(installation: Installation, file: Path, notify: Callable[[Notice], None]) -> str:
    """A mistake in one of the token file's settings is reported for that file, which is the one on the card."""
    token, given = read_token_file(file)
    try:
        return join_site(installation, token, given, is_at_boot=True, notify=notify)
    except SettingsError as error:
        first, *others = error.mistakes
        if first.file == installation.config and first.keys[0] in given:
            first = replace(first, place=f"{file}: {dotted(first.keys)}", file=file)
            raise SettingsError([first, *others], hint="correct that line of the file") from error
        raise


def read_token_file(file: Path) -> tuple[str, dict[str, str]]:
    """Return the token and the settings. Raises `ConfigError` if the file is not text, or has a mistake."""
    return parse_token_file(read_text(file, bytes_max=_FILE_BYTES_MAX), str(file))


def _delete_tokens(installation: Installation, files: list[Path], notify: Callable[[Notice], None]) -> None:
    for file in reversed(files):  # after a power cut, the one that was used is still the first
        try:
            _erase(file)
        except OSError as error:
            notify(Notice("warning", f"the token in {file} can't be deleted: {error.strerror}"))
    if not any(map(Path.exists, files)):
        note_token_deleted(installation.state / "tls")


def _token_files(root: Path) -> list[Path]:
    """A token on the boot partition comes first, so that it can replace an expired one in the image."""
    files = []
    for file in (one for folder in _FOLDERS for one in sorted((root / folder).glob("*"))):
        if file.name.lower().startswith(TOKEN_FILE) and file.is_file():
            with suppress(OSError):
                if 0 < file.stat().st_size <= _FILE_BYTES_MAX and not any(file.read_bytes()):
                    file.unlink()  # a power cut has interrupted `_erase`
                    continue
            files.append(file)
    return list(dict.fromkeys(file.resolve() for file in files))


def _erase(file: Path) -> None:
    """Overwrite the file first, because a deleted one is easy to recover from FAT."""
    with file.open("r+b") as stream:
        stream.write(bytes(file.stat().st_size))
        stream.flush()
        os.fsync(stream.fileno())
    file.unlink()


def _report(token_file: Path, text: str) -> None:
    """Without a login at the site, the SD card is the only place where somebody can read why it does not join."""
    with suppress(OSError), token_file.with_name(REPORT_FILE).open("w", encoding="utf-8") as stream:
        stream.write(f"{text}\n")
        stream.flush()
        os.fsync(stream.fileno())
