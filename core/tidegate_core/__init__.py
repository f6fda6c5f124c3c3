"""Implements the core: a replicated cluster of partitioned logs that speaks the Kafka protocol.

Calls go down through these layers, and results come up:

    front/                  sockets, logins, ACLs, and a handler for each request
    cluster/                metadata, consumer groups (classic and KIP-848), and replication
    partition/              one node's partitions
    log/ raft/ protocol/    segments, consensus, and Kafka's encoding

After a restore, `catch_up.py` applies the operator's later changes before the node serves clients.

When the disk fills, the sinks pause first. Then `partition/room.py` refuses events, and with no free byte the node
lives on `log/reserve.py`.
"""
