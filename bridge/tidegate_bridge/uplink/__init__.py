"""Receives handshakes and batches from edges, checks them, and acknowledges what the core has stored.

A handshake brings the edge's receipts, and `receipt_rule.py` compares them with the cluster to find lost events.
If the cluster is rolled back while edges stay connected, `rollback_fence.py` asks them for new handshakes.
"""
