"""Fills the volume from which the Compose file's Grafana and Prometheus read their configuration.

admin.password   Grafana's first password; it is written last, and Grafana does not start without it
provisioning/    the data sources, with the password of a role that can only read, and the dashboards' provider
dashboards/      this version's dashboards
prometheus/      the scrape configuration and the alert rules; Prometheus runs as another user, and reads no secret
"""

import json
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from tidegate_admin.install.bridges.plan import further_bridges
from tidegate_admin.install.containers.database import wait_for_postgres
from tidegate_admin.install.installation import shipped
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.database.programs import UNLOGGED, literal
from tidegate_admin.recovery.backup.database.targets import Target, tables_of
from tidegate_runtime.address import Address
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import ConfigError

_ROLE: Final = "tidegate_grafana"
_SINK: Final = "sink-postgres"
_CONNECTIONS_MAX: Final = 10
_QUERY_TIMEOUT_S: Final = 120
_UNREADABLE: Final = f"""
    SELECT one.relnamespace::regnamespace::text, one.oid::regclass::text
    FROM pg_class AS events JOIN pg_class AS one USING (relnamespace, relowner)
    WHERE events.oid = {{table_id}} AND starts_with(one.relname || '_', events.relname || '_')
    AND one.relkind IN ('r', 'p', 'v') AND NOT one.relispartition
    AND has_table_privilege(to_regrole('{_ROLE}'), one.oid, 'SELECT') IS NOT TRUE
"""
"""The sink's tables and views that the role can't read yet."""


def provide_grafana(layout: ServerLayout, volume: Path) -> None:
    """Write what is missing or outdated, and let Grafana's role read the sink's tables. Raises `TidegateError`."""
    target = Target.of(layout, _SINK) if layout.has_service(_SINK) else None
    sources: list[dict[str, Any]] = [
        {"name": "Tidegate metrics", "uid": "tidegate-metrics", "type": "prometheus", "url": "http://prometheus:9090"}
    ]
    provider = {"name": "tidegate", "type": "file", "options": {"path": str(volume / "dashboards")}}
    try:
        passwords = {name: _password(layout, volume, name) for name in ("postgres.password", "admin.password")}
        if target is not None and target.is_local:
            _provide_role(target, passwords["postgres.password"])
            sources.append(_readings_source(target, passwords["postgres.password"]))
        sources = [{**one, "access": "proxy"} for one in sources]
        files = {
            "prometheus/alerts.yml": (shipped("prometheus") / "alerts.yml").read_bytes(),
            "prometheus/prometheus.yml": _json(_scrape_configuration(layout)),
            "dashboards/tidegate.json": (shipped("grafana") / "tidegate.json").read_bytes(),
            "dashboards/readings.json": _readings_dashboard(target),
            "provisioning/dashboards/tidegate.yaml": _json({"apiVersion": 1, "providers": [provider]}),
            "provisioning/datasources/tidegate.yaml": _json({"apiVersion": 1, "datasources": sources}),
        } | {name: f"{password}\n".encode() for name, password in passwords.items()}
        for unused in ("alerting", "plugins"):  # Grafana logs an error for each missing folder
            (volume / "provisioning" / unused).mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            _write(volume / name, content, mode=0o644 if name.startswith("prometheus/") else 0o600)
    except OSError as error:
        hint = f"mount a volume at {volume} that has free space and belongs to user 1883"
        raise ConfigError(f"Grafana's files can't be written: {error}", hint=hint) from error


def _password(layout: ServerLayout, volume: Path, name: str) -> str:
    """The volume has the password that Grafana knows. The gateway's copy is backed up, and replaces a lost one."""
    copy, password = layout.etc / f"grafana-{name}", ""
    for file in (volume / name, copy):
        with suppress(FileNotFoundError, UnicodeError):
            password = password or file.read_text(encoding="utf-8").strip()
    password = password or secrets.token_hex(16)
    _write(copy, f"{password}\n".encode(), mode=0o600)
    return password


def _provide_role(target: Target, password: str) -> None:
    """The limits keep a dashboard from taking the sink's connections, or from holding a lock for long."""
    database = wait_for_postgres().on(target.name)
    exists = database.rows(f"SELECT 1 FROM pg_roles WHERE rolname = {literal(_ROLE)}")
    login = f"LOGIN PASSWORD {literal(password)} CONNECTION LIMIT {2 * _CONNECTIONS_MAX}"
    statements = [f"{'ALTER' if exists else 'CREATE'} ROLE {_ROLE} {login}"]
    if not exists:
        statements.append(f"ALTER ROLE {_ROLE} SET statement_timeout = '{_QUERY_TIMEOUT_S}s'")
    for table_id in tables_of(database, [target]).values():
        for schema, name in database.rows(_UNREADABLE.format(table_id=table_id)):
            statements += [f"GRANT USAGE ON SCHEMA {schema} TO {_ROLE}", f"GRANT SELECT ON {name} TO {_ROLE}"]
    database.execute(";\n".join([UNLOGGED, "BEGIN", *statements, "COMMIT"]))


def _readings_source(target: Target, password: str) -> dict[str, Any]:
    return {
        "name": "Tidegate readings",
        "uid": "tidegate-readings",
        "type": "grafana-postgresql-datasource",
        "url": f"{target.host}:{target.parameters['port']}",
        "user": _ROLE,
        "jsonData": {"database": target.name, "sslmode": "disable", "maxOpenConns": _CONNECTIONS_MAX},
        "secureJsonData": {"password": password},
    }


def _readings_dashboard(target: Target | None) -> bytes:
    dashboard = json.loads((shipped("grafana") / "readings.json").read_bytes())
    for variable in dashboard["templating"]["list"]:
        if variable["name"] == "table" and target is not None:
            variable["query"] = target.table
    return _json(dashboard)


def _scrape_configuration(layout: ServerLayout) -> dict[str, Any]:
    """Each container has the name of its service. The jobs have the names that the alert rules use."""
    jobs: dict[str, list[str]] = {}
    for name in layout.installed():
        settings = dict(layout.installation(name).settings())
        for listen in (settings["metrics_listen"], *(one.metrics_listen for one in further_bridges(settings))):
            if listen and (address := Address.parse(str(listen))).host in ("0.0.0.0", "::"):
                jobs.setdefault(f"tidegate-{name.partition('-')[0]}", []).append(f"{name}:{address.port}")
    return {
        "global": {"scrape_interval": "15s", "evaluation_interval": "15s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": job, "static_configs": [{"targets": one}]} for job, one in jobs.items()],
    }


def _json(content: object) -> bytes:
    """JSON is also valid YAML."""
    return f"{json.dumps(content, indent=2)}\n".encode()


def _write(file: Path, content: bytes, *, mode: int) -> None:
    if not file.exists() or file.read_bytes() != content:
        file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(file, content, mode=mode)
