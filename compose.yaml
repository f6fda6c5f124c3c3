# Runs the whole pipeline on one machine: edge -> broker -> bridge -> core. See docs/install/container-trial.md.
# No service requires a login, so ports are published on 127.0.0.1 only.

# Compose finds containers and volumes by this name alone. Its default, the folder's name, can be that of a real gateway.
name: >-
  trial-${TIDEGATE_TRIAL:?this trial needs a name, so that your commands reach no other deployment.
  Add a line such as TIDEGATE_TRIAL=first to .env, with a name that no other trial on this machine has.
  To keep the data of a trial from Tidegate 0.5.0 or earlier, also set COMPOSE_PROJECT_NAME there to this folder's name,
  unless that is tidegate and this machine has a gateway from deploy/compose. See docs/install/container-trial.md}

x-part: &part
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s

# The gateway on the built-in core starts with every profile except kafka. Docker Compose selects "" if none is given.
x-built-in: &built-in ["", core, postgres, parquet, mqtt, alarms]

x-kafka: &kafka
  profiles: [kafka]
  image: docker.io/apache/kafka:4.4.0
  restart: unless-stopped
  stop_grace_period: 60s
  healthcheck:
    test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/19092"]  # a node opens this port when it is ready
    interval: 5s
    start_period: 2m

x-kafka-settings: &kafka-settings
  CLUSTER_ID: VGlkZWdhdGUtY29tcG9zZQ
  KAFKA_HEAP_OPTS: -Xmx512m
  KAFKA_PROCESS_ROLES: broker,controller
  KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka-1:19093,2@kafka-2:19093,3@kafka-3:19093
  KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
  KAFKA_INTER_BROKER_LISTENER_NAME: INTERNAL
  KAFKA_LISTENERS: INTERNAL://:19092,CONTROLLER://:19093,HOST://:9092
  KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT,HOST:PLAINTEXT
  KAFKA_LOG_DIRS: /var/lib/kafka/data
  # Without these settings, events can be lost or duplicated. See docs/reference/apache-kafka.md.
  KAFKA_DEFAULT_REPLICATION_FACTOR: "3"
  KAFKA_MIN_INSYNC_REPLICAS: "2"
  KAFKA_LOG_FLUSH_INTERVAL_MESSAGES: "1"
  KAFKA_PRODUCER_ID_EXPIRATION_MS: "2147483647"

services:
  core:
    <<: *part
    profiles: *built-in
    build: {context: ., target: server}
    command:
      - core
      - --listen=0.0.0.0:19092
      - --advertise=core:19092
      - --listeners=host=plaintext://0.0.0.0:9092
      - --advertised-listeners=host=127.0.0.1:9092
    ports: ["127.0.0.1:9092:9092"]
    volumes: ["core:/var/lib/tidegate"]

  bridge:
    <<: *part
    profiles: *built-in
    build: {context: ., target: server}
    command: [bridge, "--broker=mqtt://broker:1883", "--core=core:19092"]
    volumes: ["bridge:/var/lib/tidegate"]  # the cluster's id, with which the bridge notices a wiped core
    depends_on: [broker, core]

  broker:
    profiles: *built-in
    image: docker.io/library/eclipse-mosquitto:2
    command: [mosquitto, -c, /mosquitto/config/mosquitto.conf]
    volumes: ["./packaging/container/mosquitto.conf:/mosquitto/config/mosquitto.conf:ro"]
    restart: unless-stopped

  edge:
    <<: *part
    profiles: *built-in
    build: {context: ., target: edge}
    command: [edge, --id=plant-7, "--uplink=mqtt://broker:1883", --allow-anonymous]
    ports: ["127.0.0.1:1883:1883"]
    volumes: ["edge:/var/lib/tidegate"]

  # The sinks start only with their profile: docker compose --profile postgres up. See docs/data/sinks.md.
  sink-postgres:
    <<: *part
    profiles: [postgres]
    build: {context: ., target: sink}
    command: [sink, postgres, "--core=core:19092", "--dsn=postgresql://tidegate@postgres/sensors"]
    depends_on: [core, postgres]

  postgres:
    profiles: [postgres]
    image: docker.io/library/postgres:17
    environment: {POSTGRES_USER: tidegate, POSTGRES_DB: sensors, POSTGRES_HOST_AUTH_METHOD: trust}
    ports: ["127.0.0.1:5432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
    restart: unless-stopped

  sink-parquet:
    <<: *part
    profiles: [parquet]
    build: {context: ., target: sink}
    command: [sink, parquet, "--core=core:19092", --to=/var/lib/tidegate/archive, --group=tidegate-sink-parquet]
    volumes: ["archive:/var/lib/tidegate"]
    depends_on: [core]

  sink-mqtt:
    <<: *part
    profiles: [mqtt]
    build: {context: ., target: sink}
    # Replace the broker with your own.
    command: [sink, mqtt, "--core=core:19092", "--broker=mqtt://broker:1883", --topic-prefix=sites]
    depends_on: [broker, core]

  alarms:
    <<: *part
    profiles: [alarms]
    build: {context: ., target: sink}
    command: [alarms, "--core=core:19092"]
    environment: {STATE_DIRECTORY: /var/lib/tidegate}
    # Replace the file with your own. See docs/data/alarms.md.
    volumes: ["./packaging/container/alarms.toml:/etc/tidegate/alarms.toml:ro"]
    depends_on: [core]

  # The same gateway on three Apache Kafka nodes: docker compose --profile kafka up
  kafka-1:
    <<: *kafka
    environment:
      <<: *kafka-settings
      KAFKA_NODE_ID: "1"
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://kafka-1:19092,CONTROLLER://kafka-1:19093,HOST://127.0.0.1:9092
    ports: ["127.0.0.1:9092:9092"]
    volumes: ["kafka-1:/var/lib/kafka/data"]

  kafka-2:
    <<: *kafka
    environment:
      <<: *kafka-settings
      KAFKA_NODE_ID: "2"
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://kafka-2:19092,CONTROLLER://kafka-2:19093,HOST://127.0.0.1:9093
    ports: ["127.0.0.1:9093:9092"]
    volumes: ["kafka-2:/var/lib/kafka/data"]

  kafka-3:
    <<: *kafka
    environment:
      <<: *kafka-settings
      KAFKA_NODE_ID: "3"
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://kafka-3:19092,CONTROLLER://kafka-3:19093,HOST://127.0.0.1:9094
    ports: ["127.0.0.1:9094:9092"]
    volumes: ["kafka-3:/var/lib/kafka/data"]

  bridge-kafka:
    <<: *part
    profiles: [kafka]
    build: {context: ., target: server}
    command: [bridge, "--listen=0.0.0.0:1884", "--core=kafka-1:19092,kafka-2:19092,kafka-3:19092"]
    volumes: ["bridge-kafka:/var/lib/tidegate"]
    depends_on:
      kafka-1: {condition: service_healthy}
      kafka-2: {condition: service_healthy}
      kafka-3: {condition: service_healthy}

  edge-kafka:
    <<: *part
    profiles: [kafka]
    build: {context: ., target: edge}
    command: [edge, --id=plant-7, "--uplink=mqtt://bridge-kafka:1884", --allow-anonymous]
    ports: ["127.0.0.1:1883:1883"]
    volumes: ["edge-kafka:/var/lib/tidegate"]

volumes:
  core:
  bridge:
  edge:
  postgres:
  archive:
  kafka-1:
  kafka-2:
  kafka-3:
  edge-kafka:
  bridge-kafka:
