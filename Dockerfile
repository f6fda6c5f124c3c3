# Builds four images without a package manager. See docs/reference/images.md.
#   edge      (the default) only what an edge needs
#   sink      the sinks and the alarm service
#   server    all components and commands, with PostgreSQL's programs and a shell
#   postgres  Debian's PostgreSQL, for the gateway in deploy/
# Tidegate's own code is the last layer of an image, so a change of the source rebuilds only that layer.

# BASE decides PostgreSQL's major version, and a newer one can't open a gateway's database. See
# docs/operate/upgrade-postgres.md. The edge has no PostgreSQL, so it is built on the newest Debian.
ARG BASE=docker.io/library/debian:bookworm-slim
ARG EDGE_BASE=docker.io/library/debian:trixie-slim

FROM ${BASE} AS build-postgres
COPY packaging/container/copy-debian.sh packaging/container/assemble-postgres.sh packaging/container/start-postgres.sh /steps/
RUN sh /steps/assemble-postgres.sh

FROM ${BASE} AS server-python
COPY packaging/interpreter.py packaging/interpreter.lock packaging/container/install-python.sh /steps/packaging/
RUN sh /steps/packaging/install-python.sh
ENV PATH=/opt/tidegate/bin:$PATH PIP_ROOT_USER_ACTION=ignore

FROM ${EDGE_BASE} AS edge-python
COPY packaging/interpreter.py packaging/interpreter.lock packaging/container/install-python.sh /steps/packaging/
RUN sh /steps/packaging/install-python.sh
ENV PATH=/opt/tidegate/bin:$PATH PIP_ROOT_USER_ACTION=ignore

# The images `sink` and `server` share these libraries as one layer.
FROM server-python AS server-libraries
COPY pyproject.toml packaging/container/requirements.py packaging/container/copy-debian.sh packaging/container/assemble.sh /steps/
RUN sh /steps/assemble.sh edge server web sink-postgres sink-parquet sink-mqtt alarms \
 && install -D -m 644 -t /server-image/etc /image/etc/passwd /image/etc/group \
 && install -d -o 1883 -g 1883 /server-image/backups /server-image/var/lib/tidegate-grafana \
 && install -d -o 1883 -g 1883 -m 700 /server-image/var/lib/tidegate-ca

FROM edge-python AS edge-libraries
COPY pyproject.toml packaging/container/requirements.py packaging/container/copy-debian.sh packaging/container/assemble.sh /steps/
COPY packaging/edge_files.py /steps/
RUN sh /steps/assemble.sh edge

FROM server-python AS server-code
COPY . /source
# The build does not see .git. Pass the output of `python3 packaging/commit_version.py`, as `make images` does.
ARG TIDEGATE_BUILD_VERSION
RUN sh /source/packaging/container/assemble-tidegate.sh server

FROM edge-python AS edge-code
COPY . /source
ARG TIDEGATE_BUILD_VERSION
RUN sh /source/packaging/container/assemble-tidegate.sh edge

FROM scratch AS postgres
COPY --from=build-postgres /image /
ENV PATH=/usr/bin LANG=C.UTF-8 PGDATA=/var/lib/postgresql/data PGUSER=postgres
USER 1883:1883
VOLUME /var/lib/postgresql /var/run/postgresql
EXPOSE 5432
# SIGINT is PostgreSQL's fast shutdown. After SIGTERM, it would wait for its clients to disconnect.
STOPSIGNAL SIGINT
HEALTHCHECK --interval=15s --timeout=10s --start-period=10m CMD ["pg_isready", "--timeout=8"]
ENTRYPOINT ["sh", "/opt/start-postgres.sh"]

FROM scratch AS runtime
ENV PATH=/opt/tidegate/bin:/usr/bin \
    HOME=/var/lib/tidegate \
    PYTHONUTF8=1 \
    SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt \
    TIDEGATE_ROOT=/var/lib/tidegate TIDEGATE_CONTAINER=yes \
    TIDEGATE_EDGE_CONFIG=/etc/tidegate/edge.toml TIDEGATE_EDGE_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_CORE_CONFIG=/etc/tidegate/core.toml TIDEGATE_CORE_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_BRIDGE_CONFIG=/etc/tidegate/bridge.toml TIDEGATE_BRIDGE_READY_FILE=/dev/shm/ready.json
HEALTHCHECK --interval=15s --timeout=10s --start-period=2m \
  CMD ["python", "-IS", "/opt/healthcheck.py", "/dev/shm/ready.json"]
ENTRYPOINT ["tidegate"]

FROM runtime AS server
COPY --from=server-libraries /image /
COPY --from=build-postgres /image /
COPY --from=server-libraries /server-image /
ENV LANG=C.UTF-8
USER 1883:1883
VOLUME /var/lib/tidegate
EXPOSE 1884 9092 9102 9103
CMD ["core"]
COPY --from=server-code /image /

FROM runtime AS sink
COPY --from=server-libraries /image /
ENV TIDEGATE_SINK_POSTGRES_CONFIG=/etc/tidegate/sink.toml TIDEGATE_SINK_POSTGRES_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_SINK_PARQUET_CONFIG=/etc/tidegate/sink.toml TIDEGATE_SINK_PARQUET_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_SINK_MQTT_CONFIG=/etc/tidegate/sink.toml TIDEGATE_SINK_MQTT_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_ALARMS_CONFIG=/etc/tidegate/alarms.toml TIDEGATE_ALARMS_READY_FILE=/dev/shm/ready.json
USER 1883:1883
VOLUME /var/lib/tidegate
EXPOSE 9104
CMD ["sink"]
COPY --from=server-code /image /

FROM runtime AS edge
COPY --from=edge-libraries /image /
USER 1883:1883
VOLUME /var/lib/tidegate
EXPOSE 1883 9101
CMD ["edge"]
COPY --from=edge-code /image /
