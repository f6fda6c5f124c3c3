"""Installs an edge into its container's volume, and checks that the volume can hold a site."""

import os
import sqlite3
import tomllib
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel

from tidegate_admin.install.container_edge.anonymous_volume import check_named_volume, mounts
from tidegate_admin.install.container_edge.given_token import SITE_VARIABLE
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.preflight import UNCHANGED
from tidegate_admin.notices import Notice
from tidegate_admin.settings.image_files import beneath_installed_edge
from tidegate_admin.settings.loading import ConfigFile, GatheredSettings, Origin, gather_settings, key_lines
from tidegate_admin.settings.quantities import in_numbers
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.storage.database import read_only
from tidegate_edge.event_log.storage.wal import wal_of
from tidegate_runtime.container_volume import IMAGE_VOLUME
from tidegate_runtime.enrolment.tokens import SiteToken, is_claimable
from tidegate_runtime.files import read_text, replace_file
from tidegate_runtime.toml_text import with_values
from tidegate_runtime.volatile_storage import why_writes_vanish
from tidegate_wire.errors import ConfigError, RefusedError

_HEADER: Final = "# These settings override the container's /etc/tidegate/edge.toml.\n"


@dataclass(frozen=True)
class ContainerEdge(Installation):
    """It has no unit. Its file has only what joining adds, and the container's other settings apply as they are."""

    flags: Mapping[str, Any] = field(default_factory=dict)
    given_file: Path | None = None

    def gather(self, settings_text: str | None = None) -> GatheredSettings[BaseModel]:
        """Collect the settings from all sources, with this text in place of the installed file."""
        text = self._text() if settings_text is None else settings_text
        try:
            own = ConfigFile(path=self.config, values=tomllib.loads(text), lines=key_lines(text))
        except tomllib.TOMLDecodeError as error:
            raise ConfigError(f"{self.config}: is not TOML: {error}") from error
        beneath = beneath_installed_edge(self.config, self.given_file)
        return gather_settings(
            self.model, component=self.component, flags=self.flags, environment=os.environ, file=own, beneath=beneath
        )

    def settings(self, file: Path | None = None) -> BaseModel:
        """See `Installation`."""
        return self.gather(read_text(file) if file else None).valid()

    def parse(self, settings_text: str) -> BaseModel:
        """See `Installation`."""
        return self.gather(settings_text).valid()

    def settings_with(
        self, values: Mapping[str, str | None], defaults: Mapping[str, str], *, replacement: str | None = None
    ) -> str:
        """As in `Installation`, but no default is written, because it would override a mounted file."""
        del defaults
        text = replacement or self._text()
        removed = {name: None for name in tomllib.loads(text) if values.get(name) == ""}
        data_dir = tomllib.loads(text).get("data_dir")
        return super().settings_with({"data_dir": data_dir, **values, **removed}, {}, replacement=text)

    def install(self, settings_text: str, *, gives_groups: bool = True) -> None:
        """Write the settings. Raises `ConfigError` if they are invalid."""
        del gives_groups
        self.parse(settings_text)
        self.config.parent.mkdir(parents=True, exist_ok=True)
        replace_file(self.config, settings_text.encode(), mode=0o600)

    def with_outside_settings(self, settings_text: str) -> str:
        """Return the settings from all sources as one file, as a machine that replaces this container needs them."""
        return with_values(settings_text, self.gather(settings_text).values)

    def site_in_volume(self) -> str | None:
        """Return the site whose settings or events the volume has, also if that site has never joined."""
        log = Path(str(self.gather().values["data_dir"]), FILE_NAME).absolute()
        if site := tomllib.loads(self._text()).get("id"):
            return str(site)
        with suppress(OSError, sqlite3.Error), closing(read_only(log, is_immutable=not wal_of(log).exists())) as opened:
            for (owner,) in opened.execute("SELECT value FROM meta WHERE key = 'edge'"):
                return str(owner)
        return None

    def site_for(self, token: str, given: Mapping[str, str], *, is_renamed: bool = False) -> str:
        """Return the site that the container becomes with a token. Its host name plays no part.

        Raises:
            TidegateError: no name is declared for a reusable token, or the token, the container and its volume differ.
        """
        outside, stored = self.gather(""), None if is_renamed else self.site_in_volume()
        names = {
            "the token": SiteToken.parse(token).statement.name,
            SITE_VARIABLE: os.environ.get(SITE_VARIABLE),
            "--set id": given.get("id"),
            outside.provenance["id"].name: outside.values.get("id"),
        }
        declared = {source: str(name) for source, name in names.items() if name}
        if len(set(declared.values())) > 1:
            found = ", but ".join(f"{source} names {name}" for source, name in declared.items())
            raise ConfigError(f"{found}; {UNCHANGED}", hint="give the container only one site's name")
        if not (site := next(iter(declared.values()), stored)):
            raise ConfigError(
                "a reusable token names no site, and a container has no lasting host name to take the name from",
                hint=f"set the variable {SITE_VARIABLE}, as in `-e {SITE_VARIABLE}=plant-7`",
            )
        if stored not in (None, site):
            raise ConfigError(
                f"the token is not used for {site}, because the volume has the data of {stored}, which is kept",
                hint=f"give {site} a new volume, or give this container a token for {stored}",
            )
        if not (names["the token"] or stored or is_claimable(site)):
            hint = f"set {SITE_VARIABLE} to at most 64 small letters, digits, dots, hyphens and underscores"
            raise ConfigError(f"a site can't be named {site[:80]!r}", hint=f"{hint}, and not to a server's name")
        return site

    def check_durable(self, settings_text: str) -> None:
        """Raise `RefusedError` if the key or the events can't be written, or would be lost with the container.

        A site that already lives on an anonymous volume may stay there, because its events are in it.
        """
        settings = dict(self.parse(settings_text))
        is_new = self.site_in_volume() is None
        mount = f"mount a volume, as in `-v edge:{self.root}`"
        for path in (self.root, self.config.parent, self.state, settings["data_dir"].absolute()):
            folder = next(one for one in (path, *path.parents) if os.access(one, os.F_OK))
            if os.statvfs(folder).f_flag & os.ST_RDONLY:
                raise RefusedError(f"{folder} is read-only, so the edge can't keep its key and events", hint=mount)
            if not os.access(folder, os.W_OK | os.X_OK):
                user, group = os.geteuid(), os.getegid()
                raise RefusedError(
                    f"the edge runs as user {user}, who may not write to {folder}; {UNCHANGED}",
                    hint=f"run `chown -R {user}:{group}` on the host's folder; in Kubernetes, set fsGroup: {group}",
                )
            is_in_image = self.root == IMAGE_VOLUME and folder.stat().st_dev == Path("/").stat().st_dev
            has_mount = any(f" {one} " in mounts() for one in (folder, *folder.parents[:-1]))
            reason = f"{folder} is not on a volume" if is_in_image and not has_mount else why_writes_vanish(folder)
            if reason and not settings["allow_volatile_storage"]:
                raise RefusedError(f"the edge would lose its key and events, because {reason}; {UNCHANGED}", hint=mount)
            if is_new and path != self.root and not settings["allow_volatile_storage"]:
                check_named_volume(folder)

    def warnings(self) -> list[Notice]:
        """Return what may surprise the operator of an edge that has just joined."""
        gathered, texts = self.gather(), []
        for name, value in in_numbers(tomllib.loads(self._text())).items():
            source = gathered.provenance.get(name)
            if source and source.origin is not Origin.FILE and str(gathered.values[name]) != str(value):
                texts.append(f"{source.name} overrides the {name} that the edge has joined with")
        return [Notice("warning", text) for text in texts]

    def _text(self) -> str:
        return read_text(self.config) if os.access(self.config, os.F_OK) else _HEADER
