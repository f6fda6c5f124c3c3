# A secured gateway with PostgreSQL, alarms and a nightly backup. new-gateway.sh writes the file .env beside this one,
# and your choices go there too. See docs/install/containers.md.

# Compose finds containers and volumes by this name alone. Any default would be the same in two copies of this folder.
name: >-
  ${COMPOSE_PROJECT_NAME:?this gateway needs a name, so that your commands reach no other one.
  If you started it with Tidegate 0.5.0, add the line COMPOSE_PROJECT_NAME=tidegate to .env, and it keeps its data.
  If you have lost .env, `docker volume ls` shows the name before _gateway.
  For a new gateway, run ./new-gateway.sh with the server's DNS name}

x-confined: &confined
  read_only: true
  tmpfs: ["/tmp:mode=1777"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 60s
  logging: {driver: json-file, options: {max-size: 20m, max-file: "3"}}

x-environment: &environment
  TIDEGATE_CONTAINER: compose
  TZ: ${TZ:-UTC}

x-service: &service
  <<: *confined
  image: ${TIDEGATE_IMAGE:-tidegate-server}
  pull_policy: ${TIDEGATE_PULL:-never}
  environment: *environment
  volumes: ["gateway:/var/lib/tidegate"]
  healthcheck:  # the services wait for the setup, which may be a restore
    test: [CMD, python, -IS, /opt/healthcheck.py, /dev/shm/ready.json]
    interval: 15s
    timeout: 10s
    start_period: 5m

services:
  # It sets up the others, makes the backups, and runs your commands: docker compose exec admin tidegate status
  admin:
    <<: *service
    command: [service, admin]
    working_dir: /tmp  # commands such as `reader add` write their files there
    environment:
      <<: *environment
      TIDEGATE_POSTGRES_HOST: postgres
      TIDEGATE_SETUP_HOST: ${TIDEGATE_HOST:?write the name at which sites reach this server into .env, such as TIDEGATE_HOST=gw.example.com}
      TIDEGATE_SETUP_SITE_PORT: ${TIDEGATE_SITE_PORT:-8883}
      TIDEGATE_SETUP_BRIDGE_PORTS: ${TIDEGATE_BRIDGE_PORTS:-}
      TIDEGATE_SETUP_READER_PORT: ${TIDEGATE_READER_PORT:-9097}
      TIDEGATE_SETUP_OPERATOR_PORT: ${TIDEGATE_OPERATOR_PORT:-9092}
      TIDEGATE_SETUP_NOTIFY: ${TIDEGATE_NOTIFY:-}
      TIDEGATE_SETUP_CREATE_DATABASE: "true"
      TIDEGATE_SETUP_BACKUPS: /backups
      TIDEGATE_SETUP_CA_VOLUME: /var/lib/tidegate-ca
      TIDEGATE_SETUP_GRAFANA_VOLUME: /var/lib/tidegate-grafana
      # The sink pauses before the disk of database_dir is full. All named volumes are on that disk.
      TIDEGATE_SETUP_SET: |
        sink-postgres.database_dir=/var/lib/tidegate
        sink-postgres.metrics_listen=0.0.0.0:9104
        alarms.metrics_listen=0.0.0.0:9107
    volumes:
      - gateway:/var/lib/tidegate
      - ca:/var/lib/tidegate-ca
      - grafana-setup:/var/lib/tidegate-grafana
      - postgres-socket:/var/run/postgresql
      - ${TIDEGATE_BACKUPS:-backups}:/backups

  # The names core, bridge and postgres are in the gateway's certificates and settings.
  core:
    <<: *service
    command: [service, core]
    # new-gateway.sh writes `closed`. A gateway whose .env lacks the line has always had these ports, and keeps them.
    extends: {file: ports.yaml, service: "TIDEGATE_KAFKA_PORTS-${TIDEGATE_KAFKA_PORTS-open}"}

  bridge:
    <<: *service
    command: [service, bridge]
    extends: {file: ports.yaml, service: "bridge${TIDEGATE_BRIDGE_PORTS:+-with-further-ports}"}
    ports: ["${TIDEGATE_SITE_PORT:-8883}:8443"]

  sink-postgres:
    <<: *service
    command: [service, sink-postgres]

  alarms:
    <<: *service
    command: [service, alarms]

  postgres:
    <<: *confined
    image: ${TIDEGATE_POSTGRES_IMAGE:-tidegate-postgres}
    pull_policy: ${TIDEGATE_PULL:-never}
    shm_size: 256m
    volumes: ["postgres:/var/lib/postgresql", "postgres-socket:/var/run/postgresql"]

  # It rehearses a restore in an anonymous volume: docker compose run --rm drill
  drill:
    <<: *service
    profiles: [drill]
    command: [server, restore, /backups, --drill]
    restart: "no"
    network_mode: none
    extra_hosts: ["core:127.0.0.1", "bridge:127.0.0.1"]
    volumes: [/var/lib/tidegate, "${TIDEGATE_BACKUPS:-backups}:/backups:ro"]
    healthcheck: {disable: true}

  # COMPOSE_PROFILES=grafana in .env adds these two. The container admin writes their configuration and passwords.
  grafana:
    <<: *confined
    profiles: [grafana]
    image: ${TIDEGATE_GRAFANA_IMAGE:-docker.io/grafana/grafana:12.4.15}
    depends_on: {admin: {condition: service_healthy}}
    user: "1883:0"
    # The image's own script would start Grafana with the password admin if it could not read the file.
    entrypoint:
      - sh
      - -ec
      - |
        export GF_SECURITY_ADMIN_PASSWORD="$$(cat /var/lib/tidegate-grafana/admin.password)"
        : "$${GF_SECURITY_ADMIN_PASSWORD:?the setup has not written it yet, see the log of the container admin}"
        exec /run.sh
    environment:
      GF_PATHS_PROVISIONING: /var/lib/tidegate-grafana/provisioning
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
    ports: ["${TIDEGATE_GRAFANA_ADDRESS:-127.0.0.1}:${TIDEGATE_GRAFANA_PORT:-3000}:3000"]
    volumes: ["grafana:/var/lib/grafana", "grafana-setup:/var/lib/tidegate-grafana:ro"]

  prometheus:
    <<: *confined
    profiles: [grafana]
    image: ${TIDEGATE_PROMETHEUS_IMAGE:-docker.io/prom/prometheus:v3.5.0}
    depends_on: {admin: {condition: service_healthy}}
    command:
      - --config.file=/var/lib/tidegate-grafana/prometheus/prometheus.yml
      - --enable-feature=auto-reload-config
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
      - --storage.tsdb.retention.size=2GB
    volumes: ["prometheus:/prometheus", "grafana-setup:/var/lib/tidegate-grafana:ro"]

volumes:
  gateway:
  ca:
  postgres:
  postgres-socket:
  # `docker compose down --volumes` leaves an external volume alone. new-gateway.sh creates it.
  backups: {external: true, name: "${COMPOSE_PROJECT_NAME:-}_backups"}
  grafana-setup:
  grafana:
  prometheus:
