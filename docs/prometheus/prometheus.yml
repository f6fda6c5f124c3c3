# Scrapes the bridge and the core node that `tidegate server install` set up on this machine. Add the metrics_listen
# addresses of further servers, and keep alerts.yml beside this file. `promtool check config prometheus.yml` checks both.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Edges are optional, because bridges export what edges report (tidegate_bridge_edge_*). To scrape an edge, give it
  # an entry of its own, with its id as the label.
  - job_name: tidegate-edge
    static_configs:
      - targets: []
        labels: { edge: plant-7 }

  # With `--bridges N`, add a target for each further bridge: "127.0.0.1:9202", "127.0.0.1:9302" and so on.
  - job_name: tidegate-bridge
    static_configs:
      - targets: ["127.0.0.1:9102"]

  # With Apache Kafka, leave this list empty.
  - job_name: tidegate-core
    static_configs:
      - targets: ["127.0.0.1:9103"]

  # List your sinks here, such as "127.0.0.1:9106".
  - job_name: tidegate-sink
    static_configs:
      - targets: []
