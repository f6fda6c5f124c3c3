# Tests of alerts.yml: `promtool test rules alerts.test.yml`. Each rule has a case in which it speaks, and a moment in
# which it does not.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: an edge is heard by one of two bridges, then by none
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_last_online_timestamp_seconds{instance="bridge-1:9102", edge="oslo-3"}'
        values: 0x30
      - series: 'tidegate_bridge_edge_last_online_timestamp_seconds{instance="bridge-2:9102", edge="oslo-3"}'
        values: 0+60x10 600x50
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeOffline", alertstate="firing"})
        eval_time: 39m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeOffline", alertstate="firing"})
        eval_time: 45m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a bridge that started again does not know the edge that is silent
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_last_online_timestamp_seconds{instance="bridge:9102", edge="oslo-3"}'
        values: 0+60x10 _x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeOffline", alertstate="firing"})
        eval_time: 45m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: an uplink is down for longer than a bridge takes to start
    interval: 1m
    input_series:
      - series: 'tidegate_edge_uplink_up{instance="edge:9101"}'
        values: 1x3 0x1 1x4 0x50
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeUplinkDown", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeUplinkDown", alertstate="firing"})
        eval_time: 45m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a backlog grows through an outage
    interval: 1m
    input_series:
      - series: 'tidegate_edge_backlog_bytes{instance="edge:9101"}'
        values: 4096+100000x90
      - series: 'tidegate_edge_backlog_oldest_age_seconds{instance="edge:9101"}'
        values: 0+60x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeBacklogGrows", alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeBacklogGrows", alertstate="firing"})
        eval_time: 80m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a backlog that drains is no alert
    interval: 1m
    input_series:
      - series: 'tidegate_edge_backlog_bytes{instance="edge:9101"}'
        values: 9000000-90000x90
      - series: 'tidegate_edge_backlog_oldest_age_seconds{instance="edge:9101"}'
        values: 3600x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeBacklogGrows", alertstate="firing"})
        eval_time: 80m
        exp_samples: []

  - name: a backlog passes four fifths of its limit
    interval: 1m
    input_series:
      - series: 'tidegate_edge_backlog_bytes{instance="edge:9101"}'
        values: 79x10 81x10
      - series: 'tidegate_edge_backlog_bytes_max{instance="edge:9101"}'
        values: 100x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeBacklogNearLimit", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeBacklogNearLimit", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: an edge acknowledges nothing
    interval: 1m
    input_series:
      - series: 'tidegate_edge_takes_events{instance="edge:9101"}'
        values: 1x5 0x10
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeTakesNothing", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeTakesNothing", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: one device publishes for a while where it may not, and another for ever
    interval: 1m
    input_series:
      - series: 'tidegate_edge_refused_messages_total{instance="edge:9101"}'
        values: 0x5 3x30 4+1x30
      - series: 'tidegate_edge_refused_logins_total{instance="edge:9101"}'
        values: 7x66
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeRefusesDevices", alertstate="firing"})
        eval_time: 30m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeRefusesDevices", alertstate="firing"})
        eval_time: 55m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: events are lost once, of one reason
    interval: 1m
    input_series:
      - series: 'tidegate_edge_lost_events_total{instance="edge:9101", reason="backlog_full"}'
        values: 0x5 100x90
      - series: 'tidegate_edge_lost_events_total{instance="edge:9101", reason="refused"}'
        values: 0x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEventsLost", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEventsLost", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertname="TidegateEventsLost", alertstate="firing"})
        eval_time: 75m
        exp_samples: []

  - name: an edge that can not be scraped lost events
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_lost_events_total{instance="bridge:9102", edge="oslo-3"}'
        values: 7x5 9x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEventsLostFarAway", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEventsLostFarAway", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertname="TidegateEventsLostFarAway", alertstate="firing"})
        eval_time: 75m
        exp_samples: []

  - name: the core lacks events until a site has resent them
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_resend_waiting_events{instance="bridge:9102", edge="oslo-3"}'
        values: 0x4 500x10 0x10
      - series: 'tidegate_bridge_edge_resend_withheld_events{instance="bridge:9102", edge="oslo-3"}'
        values: 0x30
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateCoreLostEvents", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertname="TidegateCoreLostEvents", alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: an online site's receipts can't be checked
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_unchecked_streams{instance="bridge:9102", edge="oslo-3"}'
        values: 1x40
      - series: 'tidegate_bridge_edge_online{instance="bridge:9102", edge="oslo-3"}'
        values: 1x40
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateCoreNotChecked", alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateCoreNotChecked", alertstate="firing"})
        eval_time: 35m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a bridge has no core
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_core_connections{instance="bridge:9102"}'
        values: 3x5 0x10
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateBridgeWithoutCore", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateBridgeWithoutCore", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a bridge has no broker
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_transport_up{instance="bridge:9102"}'
        values: 1x5 0x10
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateBridgeWithoutEdges", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateBridgeWithoutEdges", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a fifth of the batches is too large
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_refused_batches_total{instance="bridge:9102", reason="message_too_large"}'
        values: 0+20x30
      - series: 'tidegate_bridge_refused_batches_total{instance="bridge:9102", reason="not_leader_or_follower"}'
        values: 0+5x30
      - series: 'tidegate_bridge_batches_total{instance="bridge:9102"}'
        values: 0+100x30
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateBatchesRefused", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a twentieth of the batches is refused
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_refused_batches_total{instance="bridge:9102", reason="not_leader_or_follower"}'
        values: 0+5x30
      - series: 'tidegate_bridge_batches_total{instance="bridge:9102"}'
        values: 0+100x30
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateBatchesRefused", alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: a fiftieth of the produces takes seconds
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="0.1"}'
        values: 0+980x30
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="1.0"}'
        values: 0+980x30
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="5.0"}'
        values: 0+1000x30
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="+Inf"}'
        values: 0+1000x30
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateProduceSlow", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a busy bridge is not taken for a slow core
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="1.0"}'
        values: 0+500x30
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="5.0"}'
        values: 0+1000x30
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="+Inf"}'
        values: 0+1000x30
      - series: 'tidegate_bridge_load_ratio{instance="bridge:9102"}'
        values: 0.95x30
      - series: 'tidegate_bridge_load_ratio{instance="after-a-storm:9102"}'
        values: 0.5x10 1x5 0.5x15
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateBridgeBusy", instance="bridge:9102", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(max_over_time(ALERTS{alertname="TidegateBridgeBusy", instance=~"after.*", alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateProduceSlow", alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: a bridge is nearly full, and one behind a broker has no limit
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_connections{instance="bridge:9102"}'
        values: 11000x30
      - series: 'tidegate_bridge_connections_max{instance="bridge:9102"}'
        values: 12000x30
      - series: 'tidegate_bridge_connections{instance="behind:9102"}'
        values: 0x30
      - series: 'tidegate_bridge_connections_max{instance="behind:9102"}'
        values: 0x30
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateBridgeNearlyFull", instance="bridge:9102", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertname="TidegateBridgeNearlyFull", instance="behind:9102", alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: one produce in a thousand takes seconds
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="0.1"}'
        values: 0+999x30
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="1.0"}'
        values: 0+999x30
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="5.0"}'
        values: 0+1000x30
      - series: 'tidegate_bridge_produce_seconds_bucket{instance="bridge:9102", le="+Inf"}'
        values: 0+1000x30
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateProduceSlow", alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: a core node is down
    interval: 1m
    input_series:
      - series: 'up{job="tidegate-core", instance="core-1:9103"}'
        values: 1x5 0x10
      - series: 'up{job="node", instance="core-1:9100"}'
        values: 0x15
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegatePartDown", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegatePartDown", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: partitions have no leader for longer than an election
    interval: 1m
    input_series:
      - series: 'tidegate_core_leaderless_partitions{instance="core-1:9103"}'
        values: 0x5 4x0 0x5 4x10
      - series: 'tidegate_core_leaderless_partitions{instance="core-2:9103"}'
        values: 0x21
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegatePartitionWithoutLeader", alertstate="firing"})
        eval_time: 6m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegatePartitionWithoutLeader", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: no node is the controller
    interval: 1m
    input_series:
      - series: 'tidegate_core_is_controller{instance="core-1:9103"}'
        values: 1x5 0x10
      - series: 'tidegate_core_is_controller{instance="core-2:9103"}'
        values: 0x15
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateNoController", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateNoController", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the controller moves
    interval: 1m
    input_series:
      - series: 'tidegate_core_is_controller{instance="core-1:9103"}'
        values: 1x5 0x10
      - series: 'tidegate_core_is_controller{instance="core-2:9103"}'
        values: 0x5 1x10
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateNoController", alertstate="firing"})
        eval_time: 10m
        exp_samples: []

  - name: a node is cut off
    interval: 1m
    input_series:
      - series: 'tidegate_core_is_cut_off{instance="core-1:9103"}'
        values: 0x5 1x10
      - series: 'tidegate_core_is_cut_off{instance="core-2:9103"}'
        values: 0x15
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateNodeCutOff", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateNodeCutOff", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a replica stays behind
    interval: 1m
    input_series:
      - series: 'tidegate_core_partition_replicas_behind{instance="core-1:9103", topic="events", partition="0"}'
        values: 0x5 1x20
      - series: 'tidegate_core_partition_replicas_behind{instance="core-2:9103", topic="events", partition="1"}'
        values: 0x25
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateReplicasBehind", alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateReplicasBehind", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a replica catches up after a start
    interval: 1m
    input_series:
      - series: 'tidegate_core_partition_replicas_behind{instance="core-1:9103", topic="events", partition="0"}'
        values: 0x5 1x3 0x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateReplicasBehind", alertstate="firing"})
        eval_time: 12m
        exp_samples: []

  - name: a disk failed
    interval: 1m
    input_series:
      - series: 'tidegate_core_failed_partitions{instance="core-1:9103"}'
        values: 0x5 12x10
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateReplicasFailed", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateReplicasFailed", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a bit flipped on a disk
    interval: 1m
    input_series:
      - series: 'tidegate_core_scrub_damage_total{instance="core-1:9103"}'
        values: 0x5 1x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateDiskDamage", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateDiskDamage", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertname="TidegateDiskDamage", alertstate="firing"})
        eval_time: 80m
        exp_samples: []

  - name: leaders change every minute
    interval: 1m
    input_series:
      - series: 'tidegate_core_elections_won_total{instance="core-1:9103"}'
        values: 0+1x40
      - series: 'tidegate_core_elections_won_total{instance="core-2:9103"}'
        values: 0+1x40
      - series: 'tidegate_core_partition_leader_epoch{instance="core-1:9103", topic="events", partition="0"}'
        values: 1x40
      - series: 'tidegate_core_partition_leader_epoch{instance="core-1:9103", topic="events", partition="1"}'
        values: 1x40
      - series: 'tidegate_core_partition_leader_epoch{instance="core-2:9103", topic="events", partition="0"}'
        values: 1x40
      - series: 'tidegate_core_partition_leader_epoch{instance="core-2:9103", topic="events", partition="1"}'
        values: 1x40
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateManyElections", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a node stopped, and the others lead
    interval: 1m
    input_series:
      - series: 'tidegate_core_elections_won_total{instance="core-1:9103"}'
        values: 0x10 2x30
      - series: 'tidegate_core_elections_won_total{instance="core-2:9103"}'
        values: 0x40
      - series: 'tidegate_core_partition_leader_epoch{instance="core-1:9103", topic="events", partition="0"}'
        values: 1x40
      - series: 'tidegate_core_partition_leader_epoch{instance="core-1:9103", topic="events", partition="1"}'
        values: 1x40
      - series: 'tidegate_core_partition_leader_epoch{instance="core-2:9103", topic="events", partition="0"}'
        values: 1x40
      - series: 'tidegate_core_partition_leader_epoch{instance="core-2:9103", topic="events", partition="1"}'
        values: 1x40
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateManyElections", alertstate="firing"})
        eval_time: 12m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateManyElections", alertstate="firing"})
        eval_time: 18m
        exp_samples: []

  - name: one group reads on, one stands still behind, one has read everything
    interval: 1m
    input_series:
      - series: 'tidegate_core_partition_high_watermark{instance="core-1:9103", topic="events", partition="0"}'
        values: 1000+100x60
      - series: 'tidegate_core_partition_high_watermark{instance="core-2:9103", topic="events", partition="0"}'
        values: 990+100x60
      - series: 'tidegate_core_group_committed_offset{instance="core-1:9103", group="reading", topic="events", partition="0"}'
        values: 500+100x60
      - series: 'tidegate_core_group_committed_offset{instance="core-1:9103", group="stuck", topic="events", partition="0"}'
        values: 500x60
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateGroupStandsStill", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateGroupStandsStill", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the offsets that a restore has skipped count neither as lag nor as expiring
    interval: 1m
    input_series:
      - series: 'tidegate_core_partition_jump_from_offset{topic="events", partition="0"}'
        values: 100x5
      - series: 'tidegate_core_partition_jump_to_offset{topic="events", partition="0"}'
        values: 1800000000000000x5
      - series: 'tidegate_core_partition_expiring_offset{topic="events", partition="0"}'
        values: 95x2 1800000000000020x2
      - series: 'tidegate_core_group_committed_offset{group="before", topic="events", partition="0"}'
        values: 90x5
      - series: 'tidegate_core_group_committed_offset{group="inside", topic="events", partition="0"}'
        values: 300x5
      - series: 'tidegate_core_group_committed_offset{group="after", topic="events", partition="0"}'
        values: 1800000000000007x5
    promql_expr_test:
      - expr: sum by (group) (tidegate:expiring_records)
        eval_time: 2m
        exp_samples: [{ labels: '{group="before"}', value: 5 }]
      - expr: sum by (group) (tidegate:expiring_records)
        eval_time: 5m
        exp_samples:
          - { labels: '{group="before"}', value: 30 }
          - { labels: '{group="inside"}', value: 20 }
          - { labels: '{group="after"}', value: 13 }

  - name: a group that has read everything may stand still
    interval: 1m
    input_series:
      - series: 'tidegate_core_partition_high_watermark{instance="core-1:9103", topic="events", partition="0"}'
        values: 1000x60
      - series: 'tidegate_core_group_committed_offset{instance="core-1:9103", group="done", topic="events", partition="0"}'
        values: 1000x60
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateGroupStandsStill", alertstate="firing"})
        eval_time: 40m
        exp_samples: []

  - name: the disk of the core fills
    interval: 1m
    input_series:
      - series: 'tidegate_core_disk_free_bytes{instance="a"}'
        values: 20x5 9x20
      - series: 'tidegate_core_disk_size_bytes{instance="a"}'
        values: 100x25
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateDiskNearlyFull", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateDiskNearlyFull", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the disk of the edge fills
    interval: 1m
    input_series:
      - series: 'tidegate_edge_disk_free_bytes{instance="a"}'
        values: 20x5 9x20
      - series: 'tidegate_edge_disk_size_bytes{instance="a"}'
        values: 100x25
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateDiskNearlyFull", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateDiskNearlyFull", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: damage takes the only copy of two partitions
    interval: 1m
    input_series:
      - series: 'tidegate_core_partition_lost_records{instance="core-1:9103", partition="0"}'
        values: 0x10 5x80
      - series: 'tidegate_core_partition_lost_records{instance="core-1:9103", partition="1"}'
        values: 0x10 5x80
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateRecordsLost", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateRecordsLost", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a card wears out within a year
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_card_life_seconds{instance="bridge-1:9102", edge="oslo-3"}'
        values: 30000000x400
      - series: 'tidegate_bridge_edge_card_life_seconds{instance="bridge-2:9102", edge="oslo-3"}'
        values: 30000000x400
      - series: 'tidegate_bridge_edge_card_life_seconds{instance="bridge-1:9102", edge="oslo-4"}'
        values: 120000000x400
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateCardWearsFast", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateCardWearsFast", alertstate="firing"})
        eval_time: 380m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 380m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a certificate has thirty days left
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_certificate_expiry_timestamp_seconds{instance="bridge-1:9102", edge="oslo-3"}'
        values: 2593200x90
      - series: 'tidegate_bridge_edge_certificate_expiry_timestamp_seconds{instance="bridge-2:9102", edge="oslo-3"}'
        values: 2593200x90
      - series: 'tidegate_certificate_expiry_timestamp_seconds{instance="edge:9101", name="oslo-3"}'
        values: 2593200x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateCertificateEndsSoon", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateCertificateEndsSoon", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a certificate has a week left
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_certificate_expiry_timestamp_seconds{instance="bridge-1:9102", edge="oslo-3"}'
        values: 606000x90
      - series: 'tidegate_bridge_edge_certificate_expiry_timestamp_seconds{instance="bridge-2:9102", edge="oslo-3"}'
        values: 606000x90
      - series: 'tidegate_certificate_expiry_timestamp_seconds{instance="edge:9101", name="oslo-3"}'
        values: 606000x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateCertificateEnds", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateCertificateEnds", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a card was cloned
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_has_twin{instance="bridge-1:9102", edge="oslo-3"}'
        values: 0x10 1x80
      - series: 'tidegate_bridge_edge_has_twin{instance="bridge-2:9102", edge="oslo-3"}'
        values: 0x10 1x80
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeHasTwin", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeHasTwin", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a clock is an hour slow
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_clock_offset_seconds{instance="bridge-1:9102", edge="oslo-3"}'
        values: 0x10 -3600x80
      - series: 'tidegate_bridge_edge_clock_offset_seconds{instance="bridge-2:9102", edge="oslo-3"}'
        values: 0x10 -3600x80
      - series: 'tidegate_bridge_edge_online{instance="bridge-1:9102", edge="oslo-3"}'
        values: 1x90
      - series: 'tidegate_bridge_edge_online{instance="bridge-2:9102", edge="oslo-3"}'
        values: 1x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeClockIsOff", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeClockIsOff", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a silent site is one alert, and none once it is removed
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_last_online_timestamp_seconds{instance="bridge-1:9102", edge="oslo-3"}'
        values: 0x60
      - series: 'tidegate_bridge_edge_last_online_timestamp_seconds{instance="bridge-2:9102", edge="oslo-3"}'
        values: 0x60
      - series: 'tidegate_bridge_edge_online{instance="bridge-1:9102", edge="oslo-3"}'
        values: 0x60
      - series: 'tidegate_bridge_edge_online{instance="bridge-2:9102", edge="oslo-3"}'
        values: 0x60
      - series: 'tidegate_bridge_edge_removed{instance="bridge-1:9102", edge="oslo-3"}'
        values: _x61 1x20
      - series: 'tidegate_bridge_edge_removed{instance="bridge-2:9102", edge="oslo-3"}'
        values: _x61 1x20
      - series: 'up{job="tidegate-edge", instance="edge:9101", edge="oslo-3"}'
        values: 0x80
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 62m
        exp_samples: []

  - name: a dead node is one alert, however many partitions it had
    interval: 1m
    input_series:
      - series: 'up{job="tidegate-core", instance="core-3:9103"}'
        values: 0x30
      - series: 'tidegate_core_partition_replicas_behind{instance="core-1:9103", partition="0"}'
        values: 1x30
      - series: 'tidegate_core_partition_replicas_behind{instance="core-1:9103", partition="1"}'
        values: 1x30
      - series: 'tidegate_core_partition_replicas_behind{instance="core-1:9103", partition="2"}'
        values: 1x30
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: behind a firewall a backlog does not drain, then comes near its limit
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_online{instance="bridge-1:9102", edge="oslo-3"}'
        values: 1x90
      - series: 'tidegate_bridge_edge_online{instance="bridge-2:9102", edge="oslo-3"}'
        values: 1x90
      - series: 'tidegate_bridge_edge_backlog_bytes{instance="bridge-1:9102", edge="oslo-3"}'
        values: 0+10x90
      - series: 'tidegate_bridge_edge_backlog_bytes{instance="bridge-2:9102", edge="oslo-3"}'
        values: 0+10x90
      - series: 'tidegate_bridge_edge_backlog_bytes_max{instance="bridge-1:9102", edge="oslo-3"}'
        values: 1000x90
      - series: 'tidegate_bridge_edge_backlog_bytes_max{instance="bridge-2:9102", edge="oslo-3"}'
        values: 1000x90
      - series: 'tidegate_bridge_edge_backlog_oldest_timestamp_seconds{instance="bridge-1:9102", edge="oslo-3"}'
        values: 1x90
      - series: 'tidegate_bridge_edge_backlog_oldest_timestamp_seconds{instance="bridge-2:9102", edge="oslo-3"}'
        values: 1x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeBacklogGrows", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: count(ALERTS{alertname="TidegateEdgeBacklogNearLimit", alertstate="firing"})
        eval_time: 85m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: behind a firewall a disk fills
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_disk_free_bytes{instance="bridge-1:9102", edge="oslo-3"}'
        values: 5x20
      - series: 'tidegate_bridge_edge_disk_free_bytes{instance="bridge-2:9102", edge="oslo-3"}'
        values: 5x20
      - series: 'tidegate_bridge_edge_disk_size_bytes{instance="bridge-1:9102", edge="oslo-3"}'
        values: 100x20
      - series: 'tidegate_bridge_edge_disk_size_bytes{instance="bridge-2:9102", edge="oslo-3"}'
        values: 100x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateDiskNearlyFull", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a loss that the edge and two bridges tell of is one alert
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_lost_events_total{instance="bridge-1:9102", edge="oslo-3"}'
        values: 0x5 9x20
      - series: 'tidegate_bridge_edge_lost_events_total{instance="bridge-2:9102", edge="oslo-3"}'
        values: 0x5 9x20
      - series: 'tidegate_edge_lost_events_total{instance="edge:9101", edge="oslo-3", reason="refused"}'
        values: 0x5 9x20
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateBridgeRefusesSites begins
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_admits_edges{instance="bridge:9102"}'
        values: 1x9 0x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateBridgeRefusesSites", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateBridgeRefusesSites", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateEdgeRefused begins
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_refused{edge="oslo-3"}'
        values: _x10 1x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeRefused", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeRefused", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateSiteNeverReported begins
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_never_reported{edge="oslo-3"}'
        values: 1x50
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateSiteNeverReported", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateSiteNeverReported", alertstate="firing"})
        eval_time: 45m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateMachinesWaitToJoin begins
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_machines_waiting{reason="approval"}'
        values: 2x50
      - series: 'tidegate_bridge_machines_waiting{reason="name"}'
        values: 0x50
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateMachinesWaitToJoin", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateMachinesWaitToJoin", alertstate="firing"})
        eval_time: 45m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateSitesDiffer begins
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_sites_differing{state="stopped"}'
        values: 2x50
      - series: 'tidegate_bridge_sites_differing{state="offline"}'
        values: 9x50
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateSitesDiffer", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateSitesDiffer", alertstate="firing"})
        eval_time: 45m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateEdgeUpgradeFailed begins
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_upgrade_failed{edge="oslo-3"}'
        values: 0x9 1x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeUpgradeFailed", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeUpgradeFailed", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateEdgeLacksAccounts begins
    interval: 1m
    input_series:
      - series: 'tidegate_bridge_edge_lacks_accounts{edge="oslo-3"}'
        values: 0x9 1x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateEdgeLacksAccounts", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateEdgeLacksAccounts", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateSinkStuck begins
    interval: 1m
    input_series:
      - series: 'tidegate_sink_target_up{instance="sink:9106"}'
        values: 1x9 0x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateSinkStuck", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateSinkStuck", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateSinkPaused begins
    interval: 1m
    input_series:
      - series: 'tidegate_sink_paused{instance="sink:9106"}'
        values: 0x9 1x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateSinkPaused", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateSinkPaused", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateSinkSetsEventsAside begins
    interval: 1m
    input_series:
      - series: 'tidegate_sink_rejected_events_total{instance="sink:9106"}'
        values: 0x9 3x20
      - series: 'tidegate_sink_unreadable_events_total{instance="sink:9106"}'
        values: 0x30
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateSinkSetsEventsAside", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateSinkSetsEventsAside", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateSinkLeavesValuesOut begins
    interval: 1m
    input_series:
      - series: 'tidegate_sink_notices{instance="sink:9106"}'
        values: 0x9 2x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateSinkLeavesValuesOut", alertstate="firing"})
        eval_time: 12m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateSinkLeavesValuesOut", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the cause of TidegateGroupLosesEvents begins
    interval: 1m
    input_series:
      - series: 'tidegate_core_partition_expiring_offset{topic="events", partition="0"}'
        values: 0x9 50x20
      - series: 'tidegate_core_group_committed_offset{group="billing", topic="events", partition="0"}'
        values: 20x30
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateGroupLosesEvents", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateGroupLosesEvents", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a CA has less than a year left
    interval: 1m
    input_series:
      - series: 'tidegate_ca_expiry_timestamp_seconds{name="ca"}'
        values: 31536300x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="TidegateCertificateEndsSoon", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count(ALERTS{alertname="TidegateCertificateEndsSoon", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{}', value: 1 }]
