"""Starts an edge in a container. With an empty volume it joins first. With a site's volume, no token holds it up."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from pydantic import BaseModel

from tidegate_admin.install.container_edge.anonymous_volume import check_named_volume
from tidegate_admin.install.container_edge.given_token import FILE_VARIABLE, VARIABLE, given_token
from tidegate_admin.notices import Notice
from tidegate_admin.settings.component_call import ComponentCall
from tidegate_admin.settings.image_files import installed_file
from tidegate_edge.event_log.opening import may_exist
from tidegate_runtime.tasks import first_of
from tidegate_wire.errors import ConfigError, TidegateError
lazy from tidegate_admin.install.container_edge.joining import join_container
lazy from tidegate_admin.install.container_edge.volume import ContainerEdge
lazy from tidegate_edge.upgrade.restart import Restart

_HEAD_START_S: Final = 3.0
"""How long a site waits for a new certificate before it serves its devices with the old one."""
_CHECK_INTERVAL_S: Final = 1.0


class ContainerStart:
    """Call `join` before the settings are read, and run the edge through `run`."""

    def __init__(self, call: ComponentCall, root: Path, notify: Callable[[list[Notice]], None]) -> None:
        self._call, self._root, self._notify = call, root, notify
        self._joining: threading.Thread | None = None
        self._has_changed = False

    def join(self) -> None:
        """Return when the edge can run. Raises `TidegateError` or `OSError` if this container never will."""
        if not self._has_unused_token():
            self._check_has_site()
            self._check_volume()
            return
        call = self._call
        edge = ContainerEdge("edge", call.model, self._root, flags=call.flags, given_file=call.file)

        def join() -> bool:
            return join_container(edge, lambda notice: self._notify([notice]))

        if not (site := edge.site_in_volume()) or call.gather().settings is None:
            join()
            return
        joining = threading.Thread(target=self._join_again, args=(join, site), name="join", daemon=True)
        joining.start()
        joining.join(_HEAD_START_S)
        self._joining = joining if joining.is_alive() else None

    async def run(self, run_edge: Callable[[BaseModel], Awaitable[None]], settings: BaseModel) -> None:
        """Run the edge, and restart the process if it joins meanwhile."""
        if self._joining is None:
            await run_edge(settings)
            return

        async def serve() -> None:
            await run_edge(settings)

        await first_of(serve(), self._changed())
        Restart().replace_process()

    async def _changed(self) -> None:
        while not self._has_changed:  # noqa: ASYNC110 # the thread is older than the event loop
            await asyncio.sleep(_CHECK_INTERVAL_S)

    def _join_again(self, join: Callable[[], bool], site: str) -> None:
        try:
            self._has_changed = join()
        except (TidegateError, OSError) as error:
            text = f"the edge runs as {site}, as before: {error}; {getattr(error, 'hint', '')}"
            self._notify([Notice("warning", text.rstrip("; "))])

    def _has_unused_token(self) -> bool:
        with suppress(ConfigError):  # the attempt to join reports it
            token = given_token()
            return token is not None and not (installed_file("edge") and token.is_applied(self._root))
        return True

    def _check_volume(self) -> None:
        """Check an edge that runs without joining. One that has an event log already keeps running, wherever it is."""
        settings = {} if installed_file("edge") else dict(self._call.gather().settings or ())
        if settings and not (settings["allow_volatile_storage"] or may_exist(settings["data_dir"])):
            check_named_volume(settings["data_dir"])

    def _check_has_site(self) -> None:
        if installed_file("edge") is None and not {"id", "uplink"} & (found := self._call.gather()).values.keys():
            raise ConfigError(
                "\n".join(
                    [f"this edge has no token, and can read no joined site in {self._root}", *map(str, found.mistakes)]
                ),
                hint=f"mount the site's volume, or give {VARIABLE} or {FILE_VARIABLE} what `tidegate site add` prints",
            )
