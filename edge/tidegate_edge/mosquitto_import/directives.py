"""The directives of mosquitto 2.0 and 2.1 by scope, and what is reported about those that are not carried over."""

import difflib
import re
from collections.abc import Iterable
from typing import Final

from tidegate_edge.mosquitto_import.conf_file import Line, Version
from tidegate_edge.mosquitto_import.report import Report, Severity


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


SECURITY: Final = _names("acl_file allow_anonymous allow_zero_length_clientid password_file")
"""These apply to all listeners, unless per_listener_settings is true."""
OF_A_LISTENER: Final = _names(
    """accept_protocol_versions bind_interface cafile capath certfile crlfile disable_client_cert_date_checks
    enable_proxy_protocol keyfile listener_allow_anonymous max_connections max_qos maximum_qos mount_point protocol
    psk_hint require_certificate socket_domain tls_engine tls_version use_identity_as_username use_subject_as_username
    use_username_as_clientid websockets_origin"""
)
_ONLY_IN_2_1: Final = _names(
    """accept_protocol_versions bridge_ciphers bridge_ciphers_tls1.3 bridge_max_topic_alias bridge_receive_maximum
    bridge_reload_type bridge_session_expiry_interval bridge_tcp_keepalive bridge_tcp_user_timeout
    bridge_tls_use_os_certs disable_client_cert_date_checks enable_control_api enable_proxy_protocol global_max_clients
    global_max_connections global_plugin listener_allow_anonymous listener_auto_id_prefix max_topic_alias_broker
    packet_buffer_size plugin_load plugin_use proxy_protocol_v2_require_tls retain_expiry_interval websockets_origin"""
)
_PLUGINS_OF_2_1: Final = re.compile(r"mosquitto_(acl_file|password_file|persist_sqlite|sparkplug_aware)")

_NOT_CARRIED: Final[tuple[tuple[Severity, str, str], ...]] = (
    (
        "note",
        "persistence retained_persistence persistence_file persistence_location autosave_interval autosave_on_changes",
        "an edge always keeps its state in data_dir; mosquitto.db is not read",
    ),
    (
        "note",
        "log_dest log_facility log_timestamp log_timestamp_format log_type connection_messages websockets_log_level",
        "an edge logs to stderr; see log_level and log_format",
    ),
    ("note", "user pid_file", "the service manager sets this; see `tidegate edge install`"),
    (
        "note",
        "set_tcp_nodelay packet_buffer_size websockets_headers_size max_inflight_bytes memory_limit",
        "an edge manages its own buffers and sockets; its limits on queues and retained messages bound its memory",
    ),
    (
        "note",
        "retry_interval store_clean_interval db_dump_file ffdc_output max_log_entries trace_level trace_output",
        "this directive has no effect in mosquitto 2",
    ),
    ("note", "max_topic_alias max_topic_alias_broker", "an edge allows 64 topic aliases in each direction"),
    (
        "note",
        """psk_file auth_plugin_deny_special_chars proxy_protocol_v2_require_tls tls_keyform tls_engine_kpass_sha1""",
        "this has no effect on any listener that is carried over",
    ),
    (
        "warning",
        "connection",
        "the bridge is not carried over: set uplink to a Tidegate bridge, or to a broker in front of one",
    ),
    (
        "note",
        """address addresses bridge_alpn bridge_attempt_unsubscribe bridge_bind_address bridge_cafile bridge_capath
        bridge_certfile bridge_ciphers bridge_ciphers_tls1.3 bridge_identity bridge_insecure bridge_keyfile
        bridge_max_packet_size bridge_max_topic_alias bridge_outgoing_retain bridge_protocol_version bridge_psk
        bridge_receive_maximum bridge_reload_type bridge_require_ocsp bridge_session_expiry_interval
        bridge_tcp_keepalive bridge_tcp_user_timeout bridge_tls_use_os_certs bridge_tls_version cleansession clientid
        idle_timeout keepalive_interval local_cleansession local_clientid local_password local_username
        notification_topic notifications notifications_local_only password remote_clientid remote_password
        remote_username restart_timeout round_robin start_type threshold try_private username""",
        "this belongs to a bridge, which the uplink replaces",
    ),
    (
        "warning",
        "ciphers ciphers_tls1.3 dhparamfile",
        "an edge offers TLS 1.2 and 1.3 with the default ciphers of Python's ssl module",
    ),
    (
        "warning",
        "auto_id_prefix listener_auto_id_prefix",
        "an edge uses its own prefix when it assigns a client id",
    ),
    (
        "warning",
        "allow_duplicate_messages",
        "an edge has no such setting; a client with overlapping subscriptions may get another number of copies",
    ),
    (
        "warning",
        "check_retain_source",
        "an edge keeps sending a retained message after its publisher has lost the right to publish it",
    ),
    ("warning", "upgrade_outgoing_qos", "an edge never sends a message with a higher QoS than it was published with"),
    ("warning", "retain_expiry_interval", "an edge has no such setting; it never sends an expired retained message"),
    ("warning", "http_dir", "an edge serves no files; use a web server for them"),
    ("warning", "enable_control_api", "an edge has no $CONTROL topics; see metrics_listen"),
)
_REMARKS: Final = {name: (severity, text) for severity, names, text in _NOT_CARRIED for name in names.split()}
_GUARDS: Final = sorted({*SECURITY, *OF_A_LISTENER, "clientid_prefixes", "listener", "per_listener_settings"})
_GUARD_WORDS: Final = re.compile(
    r"acl|allow|auth|bind|cert|crl|deny|listen|pass|plugin|psk|require|secur|ssl|tls|user", re.IGNORECASE
)


def version_of(lines: Iterable[Line]) -> Version:
    """2.1 if the configuration uses something that 2.0 lacks."""
    for line in lines:
        if line.name in _ONLY_IN_2_1 or (line.name.endswith("plugin") and _PLUGINS_OF_2_1.search(line.value)):
            return "2.1"
    return "2.0"


def report_unhandled(line: Line, report: Report) -> None:
    """Report a line that no step of the import has used."""
    if line.name in _REMARKS:
        severity, text = _REMARKS[line.name]
        report.add(severity, line, text)
    elif line.name in _GUARDS:
        report.add("note", line, "this has no effect on any listener that is carried over")
    elif similar := difflib.get_close_matches(line.name[:60].lower(), _GUARDS, n=1, cutoff=0.85):
        report.add("error", line, f"mosquitto 2.0 and 2.1 have no such directive; did you mean {similar[0]}?")
    elif _GUARD_WORDS.search(line.name):
        report.add(
            "error",
            line,
            "mosquitto 2.0 and 2.1 have no such directive, and it may restrict access; if not, name it with --ignore",
        )
    else:
        report.add("warning", line, "mosquitto 2.0 and 2.1 have no such directive; it is not carried over")
