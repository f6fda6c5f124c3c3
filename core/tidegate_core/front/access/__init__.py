"""Who a client is, and what Kafka's access control lists let it do (KIP-11, KIP-290)."""
