# The whole way on one machine: edge -> broker -> bridge -> core. docs/how-to/containers.md
# Nothing here asks for a login, so ports are published on 127.0.0.1 only.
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

volumes:
  core:
  edge:
