"""Expands the queries of the Grafana dashboard for readings as Grafana does, and runs them."""

import json
import re

from tests.support.postgres import query
from tidegate_admin.install.installation import shipped

BOARD = json.loads((shipped("grafana") / "readings.json").read_text(encoding="utf-8"))
QUERIES = {
    **{variable["name"]: variable["query"] for variable in BOARD["templating"]["list"]},
    **{panel["title"]: panel["targets"][0]["rawSql"] for panel in BOARD["panels"]},
    "Peaks": next(panel["targets"][1]["rawSql"] for panel in BOARD["panels"] if panel["title"] == "Values"),
    **{annotation["name"]: annotation["target"]["rawSql"] for annotation in BOARD["annotations"]["list"]},
}
FROM, TO = "'2023-11-14T22:05:00Z'", "'2023-11-15T06:00:00Z'"
MIDNIGHT_S = 1_700_006_400
SILENCE = next(one["current"]["value"] for one in BOARD["templating"]["list"] if one["name"] == "silence")
HOURLY = "Hourly minimum, mean and maximum"
MACROS = {
    "${table:raw}": QUERIES["table"],
    "${values:raw}": "readings_timeline",
    "$__interval_ms": "60000",
    "$__timeFrom()": FROM,
    "$__timeTo()": TO,
}


def expanded(name, macros=None, **chosen):
    chosen, macros = {"silence": [SILENCE]} | chosen, MACROS | (macros or {})

    def sql_string(match):
        return ",".join("'{}'".format(one.replace("'", "''").replace('"', '\\"')) for one in chosen[match[1]])

    text = re.sub("|".join(map(re.escape, MACROS)), lambda match: macros[match[0]], QUERIES[name])
    text = re.sub(r"\$\{(\w+):sqlstring\}", sql_string, text)
    assert "$" not in text
    return text


def ask(dsn, name, macros=None, **chosen):
    ((values,),) = query(dsn, expanded("values", macros))
    return query(dsn, expanded(name, {"${values:raw}": values} | (macros or {}), **chosen))


def choose(dsn, device):
    """Select the site, the device and all of its sensors from the dashboard's lists."""
    chosen = {"site": [dict(ask(dsn, "site"))["plant-7"]]}
    chosen["device"] = [dict(ask(dsn, "device", **chosen))[device]]
    return chosen | {"sensor": [value for _, value in ask(dsn, "sensor", **chosen)]}
