# Scrapes one edge, one bridge and three core nodes, each started with --metrics-listen. Replace the addresses, and copy
# alerts.yml beside this file. `promtool check config prometheus.yml` checks both.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # An edge behind a firewall can't be scraped. Its bridge reports its backlog and losses (tidegate_bridge_edge_*).
  - job_name: tidegate-edge
    static_configs:
      - targets: ["127.0.0.1:9101"]
        labels: { edge: plant-7 }

  - job_name: tidegate-bridge
    static_configs:
      - targets: ["127.0.0.1:9102"]

  - job_name: tidegate-core
    static_configs:
      - targets: ["127.0.0.1:9103", "127.0.0.1:9104", "127.0.0.1:9105"]

  # List your sinks here, such as "127.0.0.1:9106".
  - job_name: tidegate-sink
    static_configs:
      - targets: []
