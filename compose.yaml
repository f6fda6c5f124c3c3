# Runs the whole pipeline on one machine: edge -> broker -> bridge -> core. See docs/how-to/containers.md.
# No service requires a login, so ports are published on 127.0.0.1 only.
x-part: &part
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s

services:
  core:
    <<: *part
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
    build: {context: ., target: server}
    command: [bridge, "--broker=mqtt://broker:1883", "--core=core:19092"]
    depends_on: [broker, core]

  broker:
    image: docker.io/library/eclipse-mosquitto:2
    command: [mosquitto, -c, /mosquitto/config/mosquitto.conf]
    volumes: ["./packaging/container/mosquitto.conf:/mosquitto/config/mosquitto.conf:ro"]
    restart: unless-stopped

  edge:
    <<: *part
    build: {context: ., target: edge}
    command: [edge, --id=plant-7, "--uplink=mqtt://broker:1883"]
    ports: ["127.0.0.1:1883:1883"]
    volumes: ["edge:/var/lib/tidegate"]

  # The sinks start only with their profile: docker compose --profile postgres up. See docs/reference/sinks.md.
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

volumes:
  core:
  edge:
  postgres:
  archive:
