"""Tests that the code has the structure that ARCHITECTURE.md describes."""

import ast
import graphlib
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import grimp
import pytest

from tests.mutants.modules import read_modules

ROOT = Path(__file__).parent.parent
PACKAGES = (
    "wire/tidegate_wire",
    "values/tidegate_values",
    "runtime/tidegate_runtime",
    "broker/tidegate_broker",
    "core/tidegate_core",
    "edge/tidegate_edge",
    "bridge/tidegate_bridge",
    "sdk/tidegate",
    "admin/tidegate_admin",
    "cli/tidegate_cli",
    "devtools/tidegate_devtools",
    "tui/tidegate_tui",
    "sinks/tidegate_sinks",
    "alarms/tidegate_alarms",
    "firmware-sim/tidegate_sim",
)

SANS_IO = (
    "admin/tidegate_admin/observe/state/disks/forecast.py",
    "admin/tidegate_admin/observe/state/disks/outlook.py",
    "admin/tidegate_admin/observe/state/disks/findings.py",
    "runtime/tidegate_runtime/disks/rates.py",
    "runtime/tidegate_runtime/disks/usage.py",
    *(f"alarms/tidegate_alarms/{name}.py" for name in ("engine", "site_watch", "series", "clocks", "gaps", "health")),
    *(f"alarms/tidegate_alarms/{name}.py" for name in ("due_requests", "deferred", "outcomes", "notices", "problems")),
    *(f"alarms/tidegate_alarms/delivery/{name}.py" for name in ("outbox", "pacing", "routing")),
    "bridge/tidegate_bridge/errors.py",
    "bridge/tidegate_bridge/uplink/batch_checks.py",
    *(f"bridge/tidegate_bridge/uplink/{name}.py" for name in ("acknowledgements", "newest_batches", "receipt_rule")),
    "bridge/tidegate_bridge/uplink/held_edges.py",
    "bridge/tidegate_bridge/kafka/duplicate_rule.py",
    "bridge/tidegate_bridge/uplink/deflated_packets.py",
    "bridge/tidegate_bridge/commands/ledger.py",
    "bridge/tidegate_bridge/kafka/api.py",
    "bridge/tidegate_bridge/kafka/send_queue.py",
    "bridge/tidegate_bridge/status/bulk_requests.py",
    "bridge/tidegate_bridge/status/report_digests.py",
    "bridge/tidegate_bridge/status/stored_counter.py",
    "bridge/tidegate_bridge/status/uplink_stats.py",
    "bridge/tidegate_bridge/uplink/report_intake.py",
    "bridge/tidegate_bridge/uplink/producer_progress.py",
    "devtools/tidegate_devtools/dev/control.py",
    "devtools/tidegate_devtools/dev/state.py",
    "core/tidegate_core/cluster/groups/consumer/*.py",
    "core/tidegate_core/cluster/groups/coordinator.py",
    "core/tidegate_core/cluster/groups/group.py",
    "core/tidegate_core/cluster/groups/member.py",
    "core/tidegate_core/cluster/groups/records.py",
    "core/tidegate_core/cluster/metadata/assignments.py",
    "core/tidegate_core/cluster/metadata/image.py",
    "core/tidegate_core/cluster/metadata/topic_settings.py",
    "core/tidegate_core/cluster/replication/election/own_leaderships.py",
    "core/tidegate_core/cluster/replication/transport/codec.py",
    "core/tidegate_core/cluster/replication/transport/fields.py",
    "core/tidegate_core/cluster/replication/transport/messages.py",
    "core/tidegate_core/front/access/*.py",
    "core/tidegate_core/log/client_offsets.py",
    "core/tidegate_core/log/control.py",
    "core/tidegate_core/log/leaps.py",
    "core/tidegate_core/log/producers.py",
    "core/tidegate_core/protocol/*.py",
    "core/tidegate_core/raft/*.py",
    "edge/tidegate_edge/devices/acl_file.py",
    "edge/tidegate_edge/event_log/resend/keeping_time.py",
    "edge/tidegate_edge/event_log/resend/kept_space.py",
    "edge/tidegate_edge/event_log/room.py",
    "edge/tidegate_edge/uplink/missing_events.py",
    "edge/tidegate_edge/uplink/resend_budget.py",
    "edge/tidegate_edge/silence/rule.py",
    "edge/tidegate_edge/commands/mailbox.py",
    "edge/tidegate_edge/upgrade/progress.py",
    "edge/tidegate_edge/trial/flow.py",
    "edge/tidegate_edge/trial/rules.py",
    "edge/tidegate_edge/devices/forwarding.py",
    "bridge/tidegate_bridge/status/load.py",
    "bridge/tidegate_bridge/uplink/unanswered.py",
    "bridge/tidegate_bridge/uplink/waiting_room.py",
    "runtime/tidegate_runtime/tls/handshake_queue.py",
    "edge/tidegate_edge/uplink/chains.py",
    "edge/tidegate_edge/uplink/drain.py",
    "edge/tidegate_edge/uplink/failover.py",
    "edge/tidegate_edge/uplink/in_flight.py",
    "edge/tidegate_edge/uplink/oversized.py",
    "edge/tidegate_edge/uplink/priorities.py",
    "edge/tidegate_edge/uplink/reconnects.py",
    "edge/tidegate_edge/uplink/reports.py",
    "edge/tidegate_edge/uplink/sender.py",
    "edge/tidegate_edge/uplink/window.py",
    "firmware-sim/tidegate_sim/device.py",
    "sdk/tidegate/kafka_admin/requests.py",
    "sdk/tidegate/kafka_admin/values.py",
    "values/tidegate_values/**/*.py",
    "tui/tidegate_tui/events/*.py",
    "admin/tidegate_admin/observe/state/alerts.py",
    "admin/tidegate_admin/observe/state/edges.py",
    "admin/tidegate_admin/observe/state/integrity.py",
    "admin/tidegate_admin/observe/state/rates.py",
    "admin/tidegate_admin/observe/state/reports.py",
    "admin/tidegate_admin/observe/state/feed.py",
    "admin/tidegate_admin/observe/state/model/*.py",
    "wire/tidegate_wire/kafka/acls.py",
    "admin/tidegate_admin/fleet/desired/following.py",
    "runtime/tidegate_runtime/backoff.py",
    "runtime/tidegate_runtime/token_bucket.py",
    "runtime/tidegate_runtime/desired/*.py",
    "runtime/tidegate_runtime/kafka_client/configs.py",
    "runtime/tidegate_runtime/kafka_client/conversation.py",
    "runtime/tidegate_runtime/kafka_client/fetch.py",
    "runtime/tidegate_runtime/kafka_client/metadata.py",
    "runtime/tidegate_runtime/kafka_client/offsets.py",
    "runtime/tidegate_runtime/kafka_client/position.py",
    "runtime/tidegate_runtime/kafka_client/produce.py",
    "wire/tidegate_wire/kafka/scram.py",
    "broker/tidegate_broker/access.py",
    "broker/tidegate_broker/connections/negotiation.py",
    "wire/tidegate_wire/mqtt/packet_decoders.py",
    "broker/tidegate_broker/sessions/broker.py",
    "broker/tidegate_broker/connections/connection.py",
    "wire/tidegate_wire/mqtt/decode.py",
    "wire/tidegate_wire/mqtt/encode.py",
    "broker/tidegate_broker/storage/journal.py",
    "broker/tidegate_broker/password_file.py",
    "broker/tidegate_broker/connections/publisher.py",
    "broker/tidegate_broker/connections/commit_rule.py",
    "broker/tidegate_broker/connections/urgency.py",
    "broker/tidegate_broker/connections/pace.py",
    "broker/tidegate_broker/connections/retransmissions.py",
    "broker/tidegate_broker/sessions/session.py",
    "broker/tidegate_broker/sessions/queue_room.py",
    "broker/tidegate_broker/sessions/offline_holders.py",
    "wire/tidegate_wire/mqtt/states.py",
    "wire/tidegate_wire/mqtt/topics.py",
    "runtime/tidegate_runtime/observability/metric.py",
    "wire/tidegate_wire/records/**/*.py",
    "wire/tidegate_wire/sparkplug/*.py",
    "wire/tidegate_wire/uplink/*.py",
)
"""Protocol code: clock, randomness and bytes are given in."""

IO_MODULES = {"asyncio", "socket", "ssl", "time", "random", "secrets", "threading", "subprocess", "selectors"}


def _sources() -> Iterator[Path]:
    for package in PACKAGES:
        yield from sorted((ROOT / package).rglob("*.py"))


def _imported(path: Path) -> set[str]:
    names: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names.update(alias.name.split(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module:
            names.add(node.module.split(".")[0])
    return names


@pytest.mark.parametrize("pattern", sorted({*SANS_IO, *(module.file for module in read_modules())}))
def test_protocol_code_does_no_io(pattern: str) -> None:
    paths = list(ROOT.glob(pattern))
    assert paths, f"{pattern} names no file"
    for path in paths:
        assert not _imported(path) & IO_MODULES, path


def test_no_modules_import_each_other_in_a_cycle() -> None:
    """Lazy imports count too."""
    graph = grimp.build_graph(*(Path(package).name for package in PACKAGES), cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"These modules import each other: {' <- '.join(error.args[1])}")


def _imported_test_modules(source: str) -> list[str]:
    statements = re.findall(r"(?m)^\s*(?:from [\w.]+ )?import (?:\([^)]*|[^#\n]*)", source)
    return re.findall(r"\btest_\w+", " ".join(statements))


def test_nothing_imports_a_test_module() -> None:
    forms = "from a.test_a import b\nimport a.test_b\n  from . import (\n c,\n test_c)\nimport latest_d  # test_e"
    assert _imported_test_modules(forms) == ["test_a", "test_b", "test_c"]
    files = [file for folder in ("tests", "bench", "docs") for file in (ROOT / folder).rglob("*.py")]
    found = [f"{file}: {name}" for file in files for name in _imported_test_modules(file.read_text("utf-8"))]
    assert found == [], "move what the tests share into a module whose name does not begin with test_"


def test_every_page_that_the_source_names_exists() -> None:
    named = {page for path in _sources() for page in re.findall(r"docs/[\w/-]+\.md", path.read_text(encoding="utf-8"))}
    assert named
    assert sorted(page for page in named if not (ROOT / page).exists()) == []


def test_every_module_says_what_it_is() -> None:
    silent = [str(path) for path in _sources() if not ast.get_docstring(ast.parse(path.read_text(encoding="utf-8")))]
    assert silent == []


def _is_sequence(node: ast.expr) -> bool:
    is_text = isinstance(node, ast.Constant) and isinstance(node.value, str | bytes)
    return is_text or isinstance(node, ast.JoinedStr | ast.List | ast.Tuple | ast.ListComp)


def _is_condition(node: ast.expr) -> bool:
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.BoolOp(values=values):
            return any(map(_is_condition, values))
        case ast.Call(func=function):
            return _is_condition(function)
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return bool(re.fullmatch(r"bool|any|all|isinstance|exists|_?(is|has|was|with|needs)_\w+", name))
    return False


def _multiplied_conditions(source: str) -> list[int]:
    return [
        node.lineno
        for node in (ast.walk(ast.parse(source)) if " * " in source else ())
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult)
        for one, other in ((node.left, node.right), (node.right, node.left))
        if _is_sequence(one) and _is_condition(other)
    ]


def test_no_condition_is_written_as_a_multiplication() -> None:
    assert _multiplied_conditions('"s" * (n > 1)\n[a] * bool(a)\nb.is_new * (b,)\n" " * width') == [1, 2, 3]
    found = [f"{path}:{line}" for path in _sources() for line in _multiplied_conditions(path.read_text("utf-8"))]
    assert found == [], "write `text if condition else ...`, or an if statement"


MAY_POLL = {
    "tests/support/waiting.py": "it has the loops that all others use",
    "tests/simulator/": "it waits in virtual time",
    "tests/containers/daemon.py": "it is a script that imports nothing from the tests",
    "tests/core/log/crash_child.py": "it retries as a producer does, until it is killed",
    "tests/core/replication/test_peers.py": "it checks one channel for as long as another one is busy",
}


def _calls_sleep(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and bool(
        re.match(r"(await )?[\w.]*\b(sleep|pause)\(", ast.unparse(statement))
    )


def _polls(loop: ast.While) -> bool:
    """Whether a loop sleeps, and does nothing else, has a deadline, or repeats an attempt until one succeeds."""
    statements = [node for node in ast.walk(loop) if isinstance(node, ast.stmt)]
    only_waits = all(_calls_sleep(node) or isinstance(node, ast.Assert) for node in loop.body)
    retries = ast.unparse(loop.test) == "True" and any(isinstance(node, ast.Break | ast.Return) for node in statements)
    return any(map(_calls_sleep, statements)) and (only_waits or retries or "deadline" in ast.unparse(loop))


def _polling_loops(source: str) -> list[int]:
    nodes = ast.walk(ast.parse(source)) if "while " in source and re.search("sleep|pause", source) else ()
    return [node.lineno for node in nodes if isinstance(node, ast.While) and _polls(node)]


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("while not ready(): await asyncio.sleep(1)", [1]),
        ("while True:\n if ready(): break\n time.sleep(1)", [1]),
        ("while not rows and now() < deadline: time.sleep(1); rows = read()", [1]),
        ("while running: publish(); time.sleep(1)", []),
    ],
)
def test_a_polling_loop_is_told_from_one_that_makes_load(source, lines) -> None:
    assert _polling_loops(source) == lines


def test_no_test_has_a_polling_loop_of_its_own() -> None:
    found = [
        f"{name}:{line}"
        for path in sorted(ROOT.glob("tests/**/*.py"))
        if not (name := str(path.relative_to(ROOT))).startswith(tuple(MAY_POLL))
        for line in _polling_loops(path.read_text("utf-8"))
    ]
    assert found == [], "use wait_until or until from tests/support/waiting.py"


def test_every_file_that_a_page_names_is_there() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in (ROOT / "ARCHITECTURE.md", *ROOT.glob("docs/**/*.md")))
    named = set(
        re.findall(
            r"`((?:wire|values|runtime|broker|sinks|alarms|core|edge|bridge|sdk|admin|cli|devtools|tui|firmware-sim|tests|docs|bench)/[\w./-]*[./]\w*)`",
            text,
        )
    )
    assert named
    assert sorted(name for name in named if not (ROOT / name).exists()) == []


def test_every_file_that_a_packages_docstring_names_is_there() -> None:
    missing = [
        f"{package}: {name}"
        for package in (path.parent for path in _sources() if path.name == "__init__.py")
        for name in re.findall(r"[\w/]+\.py\b", ast.get_docstring(ast.parse((package / "__init__.py").read_bytes())))
        if not (any(package.rglob(name)) or (ROOT / name).exists())
    ]
    assert missing == []


def test_nothing_unfinished_is_committed() -> None:
    found = subprocess.run(
        ["git", "-C", str(ROOT), "grep", "-nE", r"\b(TODO|FIXME|XXX|NotImplementedError)\b", "--", "*.py"],
        capture_output=True,
        text=True,
        check=False,
    )
    lines = [line for line in found.stdout.splitlines() if not line.startswith("tests/test_architecture.py")]
    assert lines == []


def _lazy_types_of_fields(source: str) -> list[str]:
    tree = ast.parse(source)
    imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy]
    lazy = {alias.asname or alias.name for node in imports for alias in node.names}
    records = [
        node
        for node in ast.walk(tree)
        if isinstance(node, ast.ClassDef)
        and re.search("dataclass|NamedTuple|TypedDict", " ".join(map(ast.unparse, node.decorator_list + node.bases)))
    ]
    types = [field.annotation for record in records for field in record.body if isinstance(field, ast.AnnAssign)]
    return [node.id for one in types for node in ast.walk(one) if isinstance(node, ast.Name) and node.id in lazy]


def test_no_field_defeats_a_lazy_import() -> None:
    """A dataclass evaluates the types of its fields when it is defined."""
    assert _lazy_types_of_fields("lazy from a import A, B\n@dataclass\nclass C:\n a: list[A]\nclass D:\n b: B") == ["A"]
    found = [f"{path}: {name}" for path in _sources() for name in _lazy_types_of_fields(path.read_text("utf-8"))]
    assert found == [], "give the field's type a `type` alias, which is evaluated only when it is used"
