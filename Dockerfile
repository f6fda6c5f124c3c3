# Builds three images with only Python and Tidegate: `edge` (the default), `server` (adds core and bridge) and `sink`.
# The last one also has the alarm service. See docs/install/software.md.
ARG BASE=docker.io/library/debian:bookworm-slim

FROM ${BASE} AS build-edge
RUN apt-get update \
 && apt-get install --yes --no-install-recommends binutils ca-certificates python3 python3-pip
COPY . /source
# The build does not see .git. Pass the output of `python3 packaging/commit_version.py`.
ARG TIDEGATE_BUILD_VERSION
RUN pip wheel --no-cache-dir --no-deps --wheel-dir /wheel /source \
 && sh /source/packaging/container/assemble.sh edge

FROM build-edge AS build-server
RUN sh /source/packaging/container/assemble.sh core,bridge

FROM build-edge AS build-sink
RUN sh /source/packaging/container/assemble.sh sink-postgres,sink-parquet,sink-mqtt,alarms

FROM scratch AS runtime
ENV PATH=/opt/tidegate/bin:/usr/bin \
    PYTHONUTF8=1 \
    SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt \
    TIDEGATE_EDGE_CONFIG=/etc/tidegate/edge.toml TIDEGATE_EDGE_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_CORE_CONFIG=/etc/tidegate/core.toml TIDEGATE_CORE_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_BRIDGE_CONFIG=/etc/tidegate/bridge.toml TIDEGATE_BRIDGE_READY_FILE=/dev/shm/ready.json
COPY packaging/container/healthcheck.py /opt/healthcheck.py
HEALTHCHECK --interval=15s --timeout=10s --start-period=2m \
  CMD ["python", "-IS", "/opt/healthcheck.py", "/dev/shm/ready.json"]
ENTRYPOINT ["tidegate"]

FROM runtime AS server
COPY --from=build-server /image /
USER 1883:1883
VOLUME /var/lib/tidegate
EXPOSE 1884 9092 9102 9103
CMD ["core"]

FROM runtime AS sink
COPY --from=build-sink /image /
ENV TIDEGATE_SINK_POSTGRES_CONFIG=/etc/tidegate/sink.toml TIDEGATE_SINK_POSTGRES_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_SINK_PARQUET_CONFIG=/etc/tidegate/sink.toml TIDEGATE_SINK_PARQUET_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_SINK_MQTT_CONFIG=/etc/tidegate/sink.toml TIDEGATE_SINK_MQTT_READY_FILE=/dev/shm/ready.json \
    TIDEGATE_ALARMS_CONFIG=/etc/tidegate/alarms.toml TIDEGATE_ALARMS_READY_FILE=/dev/shm/ready.json
USER 1883:1883
VOLUME /var/lib/tidegate
EXPOSE 9104
CMD ["sink"]

FROM runtime AS edge
COPY --from=build-edge /image /
USER 1883:1883
VOLUME /var/lib/tidegate
EXPOSE 1883 9101
CMD ["edge"]
