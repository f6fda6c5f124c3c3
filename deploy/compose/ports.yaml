# The ports that a gateway publishes only on request. Compose can't omit an entry of a list,
# so each service in compose.yaml extends the variant that .env chooses.
services:
  # These names have the variable, because Compose reports a wrong value as a missing service.
  TIDEGATE_KAFKA_PORTS-closed: {}
  TIDEGATE_KAFKA_PORTS-open:
    ports:  # an empty address means all addresses, whereas 0.0.0.0 would leave out IPv6
      - "${TIDEGATE_KAFKA_ADDRESS:-}:${TIDEGATE_READER_PORT:-9097}:9097"
      - "${TIDEGATE_KAFKA_ADDRESS:-}:${TIDEGATE_OPERATOR_PORT:-9092}:9093"

  bridge: {}
  bridge-with-further-ports:  # one further bridge runs at each of these ports
    ports: ["${TIDEGATE_BRIDGE_PORTS:-8885}:${TIDEGATE_BRIDGE_PORTS:-8885}"]
