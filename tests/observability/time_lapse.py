"""Evaluates alerts, which wait for minutes or hours, by extending one scrape of running components over that time for
promtool.
"""

import json
import re
import time
from dataclasses import dataclass, replace

from tests.observability.promtool import PROMETHEUS, promtool
from tests.observability.scrape import scrape, values_in
from tests.support.ports import free_port
from tests.support.waiting import wait_until

RULES = PROMETHEUS / "alerts.yml"
USED = set(re.findall(r"tidegate_\w+", RULES.read_text()))
TIMEOUT_S = 120
SINK_BATCH_AGE = "tidegate_sink_batch_age_seconds"
LAST_ONLINE = "tidegate_bridge_edge_last_online_timestamp_seconds"


@dataclass(frozen=True)
class Scene:
    """One scrape of all parts."""

    values: dict
    time_s: float
    minutes: int = 5
    goes_on: tuple = ()
    """Metrics that move each minute as they did since the scene before; the others stand still."""

    def __call__(self, name, **labels):
        """The sum of the samples of `tidegate_NAME` with these labels."""
        return sum(
            value
            for (metric, has), value in self.values.items()
            if metric == f"tidegate_{name}" and labels.items() <= has
        )

    def lasting(self, minutes, *goes_on):
        return replace(self, minutes=minutes, goes_on=tuple(f"tidegate_{name}" for name in goes_on))

    def without(self, part):
        """Where that part is not scraped."""
        return replace(
            self, values={key: value for key, value in self.values.items() if ("job", f"tidegate-{part}") not in key[1]}
        )

    def sample(self, key, begin_s, minute, before):
        """Times keep their distance from the scene's begin, ages grow, an online edge is still heard."""
        (name, labels), value = key, self.values.get(key)
        if value is None:
            return "_" if minute else "stale"
        if name.endswith("_timestamp_seconds") and value:
            is_heard = name == LAST_ONLINE and self.values["tidegate_bridge_edge_online", labels]
            value += begin_s - self.time_s + 60 * minute * is_heard
        elif name == SINK_BATCH_AGE and value < 1:
            pass  # an ordinary write
        elif name.endswith("_age_seconds") and value:
            value += 60 * minute
        elif name.startswith(self.goes_on):
            value += minute * (value - before.values.get(key, 0))
        return f"{value:f}"


class Camera:
    """Scrapes with the labels of prometheus.yml."""

    def __init__(self, directory):
        self.directory = directory
        self.targets = {}

    def aim(self, part, instance, **labels):
        """Returns the options that the part needs for it."""
        address = f"127.0.0.1:{free_port()}"
        self.targets[instance] = address, frozenset({"job": f"tidegate-{part}", "instance": instance, **labels}.items())
        return ["--metrics-listen", address]

    def when(self, holds):
        def metrics():
            scene = self._scrape()
            return "\n".join(f"{name} {scene(name[9:])}" for name in sorted(USED))

        return wait_until(
            self._scrape, TIMEOUT_S, "the metrics are as expected", every_s=0.1, holds=holds, show=metrics
        )

    def _scrape(self):
        values = {}
        for address, labels in self.targets.values():
            try:
                found = values_in(scrape(address))
            except OSError:
                found = {}
            values["up", labels] = float(bool(found))
            for (name, has), value in found.items():
                edge = dict(has).get("edge")
                if edge is None or edge in self.targets:  # a bridge remembers those of earlier tests
                    values[name, has | labels] = value
        return Scene(values, time.time())

    def alerts(self, *scenes):
        """All that fire at any time, a name for each notification."""
        series = {key: [] for scene in scenes for key in scene.values if key[0] in USED or key[0] == "up"}
        for key, samples in series.items():
            for before, scene in zip((scenes[0], *scenes), scenes, strict=False):
                begin_s = 60 * len(samples)
                samples.extend(scene.sample(key, begin_s, minute, before) for minute in range(scene.minutes))
        inputs = [
            {
                "series": name + "{" + ",".join(f'{label}="{text}"' for label, text in labels) + "}",
                "values": " ".join(samples),
            }
            for (name, labels), samples in series.items()
        ]
        end = f"{sum(scene.minutes for scene in scenes) - 1}m"
        # promtool says what it found only where that is not what it was told to expect.
        check = {"expr": f'max_over_time(ALERTS{{alertstate="firing"}}[{end}])', "eval_time": end, "exp_samples": []}
        test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}
        path = self.directory / "time-lapse.yml"
        path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
        result = promtool("test", "rules", str(path))
        fired = sorted(re.findall(r'alertname="Tidegate(\w+)"', result.stdout.decode()))
        assert bool(fired) == bool(result.returncode), result.stdout.decode()
        return fired
