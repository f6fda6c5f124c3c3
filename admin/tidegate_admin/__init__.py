"""Manages a gateway as its operator sees it. It returns typed values, and neither prints nor parses options.

observe/    status and doctor
trust/      the CA, certificates, readers' logins, and contexts
fleet/      sites, device accounts, desired configuration, and rollouts
recovery/   backups, restores, and the move to another cluster
machine/    the entry point that the sites' installers run
install/    services under systemd and in containers, and their upgrades
cluster/    streams, consumer groups, nodes and ACLs
mappings/   the mappings, and a preview of how a payload is read
settings/   a component's settings and their sources
"""

from tidegate_runtime.moved_modules import keep_old_paths

# These are the paths of 0.5.0.
keep_old_paths(
    __name__,
    {
        "install.backup": "recovery.backup",
        "install.doctor": "observe.doctor",
        "install.server.lost_data": "recovery.lost_data",
        "cluster.backup": "recovery.node_backup",
        "observe.state.failed_probes": "observe.state.alarm_notes",
        "fleet.sites.enrolment": "trust.enrolment",
        **{name: f"observe.{name}" for name in ("state", "card_wear")},
        **{name: f"trust.{name}" for name in ("ca", "readers", "contexts")},
        **{name: f"fleet.{name}" for name in ("sites", "accounts", "configuration", "desired", "rollout")},
        **{
            f"install.server.{name}": f"trust.server.{name}" for name in ("rotation", "certificates", "signer", "token")
        },
        **{
            f"cluster.{name}": f"recovery.{name}"
            for name in ("move", "later_metadata", "next_offset", "starting_offsets")
        },
    },
)
