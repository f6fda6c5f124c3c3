"""Runs a real Prometheus with the example configuration and the rules beside it."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

from tests.observability.scrape import get
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process, accepts_connections
from tests.support.waiting import wait_until

DOCS = Path(__file__).parents[2] / "docs"
DASHBOARDS = ("tidegate", "edges")
"""The dashboards that show metrics."""


def dashboard(name: str) -> dict[str, Any]:
    board: dict[str, Any] = json.loads((DOCS / "grafana" / f"{name}.json").read_text(encoding="utf-8"))
    return board


class Prometheus:
    def __init__(self, port: int) -> None:
        self._port = port
        self._address = f"127.0.0.1:{port}"

    def is_ready(self) -> bool:
        return accepts_connections(self._port) and get(self._address, "/-/ready").status == 200

    def get(self, path: str) -> Any:
        answer = json.loads(get(self._address, path).body)
        assert answer["status"] == "success", (path, answer)
        return answer["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self.get(f"/api/v1/query?query={quote(expression)}")["result"]
        return found

    def draw(self, target: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Run the query of a panel's target."""
        return self.query(target["expr"].replace("$__rate_interval", "5m"))


@contextmanager
def scraping(targets: Mapping[str, Sequence[str]], directory: Path) -> Iterator[Prometheus]:
    """`targets` has the addresses of each component. Prometheus has scraped each of them at least once."""
    program = require_peer("prometheus")
    text = (DOCS / "prometheus" / "prometheus.yml").read_text(encoding="utf-8").replace("15s", "1s")
    for part, addresses in targets.items():
        text, count = re.subn(
            rf"(job_name: tidegate-{part}\n.*\n.*targets: )\[.*\]", rf"\1{json.dumps(addresses)}", text
        )
        assert count == 1, part
    (directory / "prometheus.yml").write_text(text)
    (directory / "alerts.yml").write_bytes((DOCS / "prometheus" / "alerts.yml").read_bytes())
    port, wanted = free_port(), sum(map(len, targets.values()))
    command = [program, f"--config.file={directory / 'prometheus.yml'}", f"--storage.tsdb.path={directory / 'data'}"]
    with Process([*command, f"--web.listen-address=127.0.0.1:{port}"], directory / "prometheus.log") as process:
        server = Prometheus(port)
        wait_until(server.is_ready, 60, "Prometheus is ready")
        wait_until(lambda: len(server.query('up{job=~"tidegate-.*"} == 1')) == wanted, 60, "it has scraped all targets")
        yield server
        assert process.running(), process.output()
