"""The monitor in a real browser: numbers move, keys walk the screens, nothing is loaded from elsewhere."""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page, WebSocket, sync_playwright

from tests.e2e.chromium import CHROMIUM_OPTIONS
from tests.e2e.dev_environment import Dev
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("chromium")]


SCREENS = {
    "2": "Drains in",
    "3": "Partitions",
    "5": "boiler-1",
    "7": "(?i)accounted for",
    "8": "Latency",
}
"""Keys, and words that no other screen shows."""

_CONTROL = re.compile(r"\x1b\[[0-9;?<>=]*[a-zA-Z]|\x1b[^\[]")


class Screen:
    """What the page's terminal is sent, as text, and what the browser draws of it."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._received: list[bytes] = []
        self.hosts: set[str] = set()
        page.on("websocket", self._opened)
        page.on("request", lambda request: self.hosts.add(urlsplit(request.url).netloc))

    def _opened(self, socket: WebSocket) -> None:
        socket.on("framereceived", lambda data: self._received.append(data if isinstance(data, bytes) else b""))

    def wait_for(self, pattern: str, what: str, timeout_s: float = 60.0) -> None:
        """Wait until something like `pattern` was sent since the last call."""

        def was_sent() -> bool:
            self._page.wait_for_timeout(50)  # lets the browser's messages in
            return re.search(pattern, self.text()) is not None

        wait_until(was_sent, timeout_s, what, show=lambda: self.text()[-4000:])
        self._received.clear()

    def text(self) -> str:
        return _CONTROL.sub("", b"".join(self._received).decode(errors="replace"))

    def picture(self) -> bytes:
        self._page.wait_for_timeout(50)
        return self._page.screenshot()


@contextmanager
def _browser(url: str) -> Iterator[tuple[Page, Screen]]:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=require_peer("chromium"), args=CHROMIUM_OPTIONS)
        try:
            page = browser.new_page(viewport={"width": 1300, "height": 800})
            screen = Screen(page)
            page.goto(url)
            yield page, screen
        finally:
            browser.close()


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_browser_sees_numbers_move_and_walks_the_screens(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev:
        dev.start_and_wait()
        address = f"127.0.0.1:{free_port()}"
        command = [sys.executable, "-m", "tidegate", "tui", "--core", dev.status()["kafka"], "--web", address]
        with Process(command, tmp_path / "web.log", env=dev.environment) as server:
            server.wait_for_log(address, 60)
            with _browser(re.search(r"http://\S+", (tmp_path / "web.log").read_text())[0]) as (page, screen):
                screen.wait_for("connected", "the monitor is connected")
                screen.wait_for(r"[3-5]\d/s", "events are seen to flow")
                before = screen.picture()
                wait_until(lambda: screen.picture() != before, 30, "the picture moves")
                for key, words in SCREENS.items():
                    drawn = screen.picture()
                    page.keyboard.press(key)
                    screen.wait_for(words, f"key {key} shows {words}")
                    wait_until(lambda: screen.picture() != drawn, 30, f"key {key} draws it")  # noqa: B023
                assert screen.hosts == {address}, "all comes from the page's own host"
            assert server.terminate() == 0
