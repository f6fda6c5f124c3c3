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
