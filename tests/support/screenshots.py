"""Makes `tidegate tui --screenshot` wait for a text, however long a busy machine takes to show it.

The command itself waits for a fixed time. As a script, this takes the text and then the command's arguments.
"""

import html
import runpy
import sys
from unittest.mock import patch

from tests.support.waiting import until
from tidegate_tui.app import MonitorApp


def screenshot_after(text):
    """Return a context manager in which `--seconds` begin only once the monitor shows `text`."""
    run = MonitorApp.run_async

    async def run_patiently(app, *, auto_pilot, **options):
        def screen():
            return html.unescape(app.export_screenshot()).replace("\N{NO-BREAK SPACE}", " ")

        async def wait_first(pilot):
            await until(lambda: text in screen(), f"the monitor shows {text!r}", every_s=0.5, show=screen)
            await auto_pilot(pilot)

        return await run(app, auto_pilot=wait_first, **options)

    return patch.object(MonitorApp, "run_async", run_patiently)


if __name__ == "__main__":
    with screenshot_after(sys.argv.pop(1)):
        runpy.run_module("tidegate", run_name="__main__")
