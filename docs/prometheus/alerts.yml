# Generated from Tidegate's list of causes, which `tidegate status` and `tidegate doctor` use too.
# Alert rules for a Tidegate gateway. Each description says what the alert means for your events, and what to do first.
#
# - The severity is critical if events are being lost or refused, or soon will be. It is warning if they are safe.
# - Rules about edges also use the metrics that bridges export for them. If you scrape an edge, give it the label `edge`,
#   as prometheus.yml does, so that it raises each alert only once.
# - One cause raises one alert: `unless` suppresses the alerts that only follow from another. All rules are in one group,
#   so that each alert sees the recording rules of the same evaluation.
#
# To test the rules, run `promtool test rules alerts.test.yml`.
groups:
  - name: tidegate
    rules:
      - record: tidegate:no_controller
        expr: sum(tidegate_core_is_controller) == 0 unless sum(tidegate_core_hears_controller) > 0

      - record: tidegate:leaderless_partitions
        # A node that is isolated, or whose replica has failed, does not know the current leaders.
        expr: >-
          max(tidegate_core_leaderless_partitions unless tidegate_core_is_cut_off == 1 unless tidegate_core_failed_partitions > 0) > 0

      - record: tidegate:core_down
        expr: tidegate:no_controller or max(up{job="tidegate-core"}) == 0

      - record: tidegate:cloud_down
        # No edge can forward events, and another alert gives the cause.
        expr: >-
          tidegate:core_down or max(up{job="tidegate-bridge"}) == 0
          or max(tidegate_bridge_core_connections) == 0 or max(tidegate_bridge_transport_up) == 0
          or max(tidegate_bridge_admits_edges) == 0

      - record: tidegate:group_offset
        # A group's committed offset. One before a restore's jump is moved up by the jump, so that differences count records.
        expr: >-
          max by (topic, partition) (tidegate_core_partition_jump_to_offset)
          - on (topic, partition) group_right clamp_min(
            max by (topic, partition) (tidegate_core_partition_jump_from_offset)
            - on (topic, partition) group_right
            max by (group, topic, partition) (tidegate_core_group_committed_offset), 0
          )
          > max by (group, topic, partition) (tidegate_core_group_committed_offset)
          or max by (group, topic, partition) (tidegate_core_group_committed_offset)

      - record: tidegate:expiring_records
        # The records that a group has not read, and that retention has deleted or soon will.
        expr: >-
          sum by (group, topic) (
            max by (topic, partition) (
              tidegate_core_partition_expiring_offset
              + tidegate_core_partition_jump_to_offset - tidegate_core_partition_jump_from_offset
              <= tidegate_core_partition_jump_to_offset
              or tidegate_core_partition_expiring_offset
            )
            - on (topic, partition) group_right tidegate:group_offset
            > 0
          )

      - alert: TidegateEdgeOffline
        # This looks back a day, so that the alert survives a restart of the bridge.
        expr: >-
          time() - max by (edge) (max_over_time(tidegate_bridge_edge_last_online_timestamp_seconds[1d])) > 1800
          unless on (edge) tidegate_bridge_edge_removed == 1
          unless on (edge) tidegate_edge_uplink_up == 0
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () last_over_time(tidegate:cloud_down[10m])
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Edge {{ $labels.edge }} has been offline for {{ $value | humanizeDuration }}
          description: >-
            No bridge has received a status report from edge {{ $labels.edge }}. If the edge is running, it stores
            events on its disk and forwards them later, so nothing is lost until its backlog is full. First: check the
            site's power and link. Then, on the edge, run `sudo tidegate doctor edge`, and look for
            `uplink.unreachable` or `uplink.disconnected` in its log.

      - alert: TidegateEdgeUplinkDown
        expr: >-
          tidegate_edge_uplink_up == 0
          unless on (edge) tidegate_bridge_edge_has_twin == 1
          unless on () tidegate:cloud_down
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The uplink of {{ $labels.instance }} has been down for 30 minutes
          description: >-
            The edge is storing events, but can't forward them. First: check that the bridge or broker answers at the
            address in the setting `uplink`. A bridge that can't reach the core does not answer edges, so check the
            bridge's `/readyz` too.

      - alert: TidegateEdgeBacklogGrows
        # The backlog must keep growing while the uplink is up, and be old. A short burst does not count.
        expr: >-
          (min_over_time(deriv(tidegate_edge_backlog_bytes[10m])[30m:1m]) > 0
          and tidegate_edge_backlog_oldest_age_seconds > 600
          unless tidegate_edge_uplink_up == 0
          or on (edge) max by (edge) (
            delta(tidegate_bridge_edge_backlog_bytes[30m]) > 0
            and min_over_time(tidegate_bridge_edge_online[30m]) == 1
            and time() - (tidegate_bridge_edge_backlog_oldest_timestamp_seconds > 0) > 1800
          ))
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () (tidegate:cloud_down or tidegate:leaderless_partitions or tidegate_core_failed_partitions > 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The backlog of {{ or $labels.edge $labels.instance }} has grown for 30 minutes
          description: >-
            The edge receives events faster than it forwards them, because the link or the core is too slow. First:
            compare `rate(tidegate_edge_freed_events_total[5m])` with `rate(tidegate_edge_stored_events_total[5m])`.
            Then check `tidegate_edge_uplink_rtt_seconds`, and whether TidegateProduceSlow is firing.

      - alert: TidegateEdgeBacklogNearLimit
        expr: >-
          (tidegate_edge_backlog_bytes / tidegate_edge_backlog_bytes_max > 0.8
          or on (edge) max by (edge) (tidegate_bridge_edge_backlog_bytes / (tidegate_bridge_edge_backlog_bytes_max > 0)) > 0.8)
          unless on (instance) tidegate_edge_takes_events == 0
          unless on (edge) tidegate_bridge_edge_full_streams > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The backlog of {{ or $labels.edge $labels.instance }} is at {{ $value | humanizePercentage }} of its limit
          description: >-
            At the limit, the edge stops acknowledging events (`when_full = refuse`), or drops the oldest ones and
            writes loss records (`drop_oldest`). First: restore the uplink. If that will take long and the disk has
            room, raise `backlog_bytes_max` and restart the edge. It keeps its backlog.

      - alert: TidegateEdgeTakesNothing
        expr: tidegate_edge_takes_events == 0 or on (edge) max by (edge) (tidegate_bridge_edge_full_streams) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ or $labels.edge $labels.instance }} does not acknowledge events"
          description: >-
            A stream, the event log or the disk is full, or the disk has failed. `tidegate site doctor` says which. Devices lose the
            events that they can't buffer. First: free some disk space, or restore the uplink. If the disk has failed,
            let the backlog drain, and replace the disk.

      - alert: TidegateEdgeRefusesDevices
        # A misconfigured device keeps retrying, so this waits for ten minutes of refusals.
        expr: >-
          increase(tidegate_edge_refused_messages_total[5m]) + increase(tidegate_edge_refused_logins_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has refused devices for 10 minutes"
          description: >-
            A device has a wrong password, or publishes to a topic that `acl_file` forbids, and its messages are
            dropped. Somebody may also be guessing passwords. First: look for `mqtt_not_authorized` in the edge's log.
            It names the client, its address and the topic.

      - alert: TidegateEventsLost
        expr: >-
          sum by (instance, reason) (increase(tidegate_edge_lost_events_total[60m])) > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} dropped {{ $value | printf "%.0f" }} events: {{ $labels.reason }}'
          description: >-
            The edge has dropped events. First: read the loss records with `tidegate tail tidegate.losses --from
            earliest`. The reason backlog_full means that the event log was full and `when_full = drop_oldest`. The
            reason refused means that the core rejected a batch for good. The edge keeps such batches in the table
            refused_batches of its event log.

      - alert: TidegateEventsLostFarAway
        expr: >-
          increase((max by (edge) (tidegate_bridge_edge_lost_events_total))[60m:1m]) > 0
          unless on (edge) increase(tidegate_edge_lost_events_total[1d]) > 0
        labels:
          severity: critical
        annotations:
          summary: 'Edge {{ $labels.edge }} dropped {{ $value | printf "%.0f" }} events'
          description: >-
            An edge that Prometheus does not scrape has reported that it dropped events. First: read the loss records
            with `tidegate tail tidegate.losses --from earliest`. They give each range of events and the reason.

      - alert: TidegateCoreLostEvents
        expr: >-
          sum(max by (edge) (tidegate_bridge_edge_resend_waiting_events + tidegate_bridge_edge_resend_withheld_events)) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'The core lacks {{ $value | printf "%.0f" }} events that sites still have'
          description: >-
            The core was rolled back, or a stream was deleted. The sites keep the events only for a limited time. First:
            run `sudo tidegate status`. It shows the progress of the resend, and whether sites wait for `tidegate site
            resend`.

      - alert: TidegateCoreNotChecked
        expr: >-
          count(max by (edge) (tidegate_bridge_edge_unchecked_streams and tidegate_bridge_edge_online == 1)) > 0
          unless on () tidegate:cloud_down
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} sites can't find out whether the core still has their events"
          description: >-
            A loss in the core would go unnoticed, so no new time is called complete. First: run `sudo tidegate status`,
            which gives the reason. On Apache Kafka, the bridge usually lacks the right to read the stream.

      - alert: TidegateBridgeWithoutCore
        expr: tidegate_bridge_core_connections == 0 unless on () tidegate:core_down
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no connection to the core"
          description: >-
            The bridge's edges get no acknowledgements, and keep their events. First: run `curl http://ADDRESS/readyz`
            for the bridge and for each core node. Check the bridge's setting `core`, and that the bridge can reach
            every node's address.

      - alert: TidegateBridgeWithoutEdges
        expr: tidegate_bridge_transport_up == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is not connected to its broker"
          description: >-
            No events reach this bridge. First: check that the broker in the setting `broker` is running, and look in
            its log for why it rejects the bridge's connection or subscription.

      - alert: TidegateBatchesRefused
        expr: >-
          sum by (instance) (rate(tidegate_bridge_refused_batches_total[5m]))
          / sum by (instance) (rate(tidegate_bridge_batches_total[5m])) > 0.1
          unless on (instance) tidegate_bridge_core_connections == 0
          unless on () (tidegate:core_down or tidegate:leaderless_partitions or tidegate_core_failed_partitions > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanizePercentage }} of batches"
          description: >-
            The metric `tidegate_bridge_refused_batches_total` has the reasons. Temporary errors
            (not_leader_or_follower, network_exception) mean that the core has a problem, and the events wait at the
            edges. Other errors (message_too_large, stream_not_allowed) mean that the settings of edge, bridge and core
            don't match. First: look for `batch_refused` in the bridge's log. It names the edge and the reason.

      - alert: TidegateBridgeBusy
        expr: avg_over_time(tidegate_bridge_load_ratio[5m]) > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is busy for {{ $value | humanizePercentage }} of its time"
          description: >-
            A bridge works on one CPU core, and needs spare time to admit its sites after an outage. No event is lost.
            First: add a bridge on a free core, and set `spread_sites = true`.

      - alert: TidegateBridgeNearlyFull
        expr: tidegate_bridge_connections / (tidegate_bridge_connections_max > 0) > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its connections"
          description: >-
            At `connections_max`, the bridge refuses further sites, which keep their events. First: add a bridge, or
            raise that setting if the bridge has CPU time and memory to spare.

      - alert: TidegateProduceSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(tidegate_bridge_produce_seconds_bucket[5m]))) > 1
          unless on (instance) avg_over_time(tidegate_bridge_load_ratio[5m]) > 0.8
          unless on (instance) tidegate_bridge_core_connections == 0
          unless on () (tidegate:core_down or tidegate:leaderless_partitions or tidegate_core_failed_partitions > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The p99 produce latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}
          description: >-
            The core answers a Produce request when a majority of nodes has synced it. First: look for a slow disk
            (`histogram_quantile(0.99, sum by (instance, le) (rate(tidegate_core_sync_seconds_bucket[5m])))`), a lagging
            follower (`tidegate_core_partition_replicas_behind`), or a node that uses a whole CPU core
            (`rate(process_cpu_seconds_total[1m])`).

      - alert: TidegatePartDown
        # An edge that reports to a bridge raises TidegateEdgeOffline instead.
        expr: >-
          up{job=~"tidegate-.*"} == 0
          unless on (edge) (tidegate_bridge_edge_online or tidegate_bridge_edge_removed)
          unless (up{job="tidegate-core"} and on () (tidegate:no_controller or tidegate:leaderless_partitions))
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} ({{ $labels.job }}) does not answer"
          description: >-
            Prometheus can't scrape this component. First: check whether the process is running, and read the last lines
            of its log. The core keeps working as long as a majority of its nodes is up, but another failure may stop
            it.

      - alert: TidegatePartitionWithoutLeader
        expr: tidegate:leaderless_partitions unless tidegate:no_controller
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions have no leader"
          description: >-
            These partitions can't be written or read, and their events wait at the edges. A majority of their replicas
            is down or can't reach each other. First: start the nodes that are down, and don't delete any data
            directory. `kcat -L -b ADDRESS` shows the partitions and their replicas, and `up == 0` shows the nodes that
            are down.

      - alert: TidegateNoController
        expr: tidegate:no_controller
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The core has no controller
          description: >-
            No stream can be created and no replica can be moved. A majority of the voters must be up and must reach
            each other. A node that reaches no controller rejects clients. First: start the nodes that `up == 0` shows.
            If all are running, check the network between them.

      - alert: TidegateNodeCutOff
        expr: tidegate_core_is_cut_off == 1 unless on () tidegate:no_controller
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't reach the cluster, and rejects clients"
          description: >-
            The node is running, but reaches no controller. First: check the network between the nodes. They use the
            same port as clients.

      - alert: TidegateReplicasBehind
        expr: >-
          count(tidegate_core_partition_replicas_behind > 0)
          unless on () (up{job="tidegate-core"} == 0 or tidegate_core_is_cut_off == 1 or tidegate_core_failed_partitions > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions have lagging replicas"
          description: >-
            Nothing is lost, but too few nodes have the newest events. First: run `tidegate cluster health`. A node that
            has restarted catches up at `recovery_bytes_per_s`. If it does not, look for a slow or full disk on that
            node.

      - alert: TidegateReplicasFailed
        expr: tidegate_core_failed_partitions > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} replicas failed"
          description: >-
            The node's disk has failed or its data is damaged, so other nodes lead these partitions. First: read the
            node's log for the partitions and the cause, and `dmesg` for disk errors. After you replace the disk, start
            the node. It copies its data from the others.

      - alert: TidegateDiskDamage
        expr: >-
          increase(tidegate_core_scrub_damage_total[60m]) > 0
          unless on (instance) tidegate_core_partition_lost_records > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} found damaged data on its disk"
          description: >-
            The background check found damaged segments, and the node is fetching them again from other nodes. Nothing
            is lost as long as a majority has intact copies. First: find the partitions in the node's log, and check the
            disk with `dmesg` and `smartctl`. Replace the disk if this happens again.

      - alert: TidegateManyElections
        expr: >-
          sum(increase(tidegate_core_elections_won_total[10m]))
          > 3 * count(max by (topic, partition) (tidegate_core_partition_leader_epoch))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Partition leaders change frequently
          description: >-
            Each change stops its partitions for about a second. The nodes are losing contact for longer than
            `election_timeout_ms`. First: check the network between them, their CPU use
            (`rate(process_cpu_seconds_total[1m])`), and whether they are swapping.

      - alert: TidegateGroupStandsStill
        # The group lags, and has not committed for 15 minutes.
        expr: >-
          sum by (group, topic) (
            max by (topic, partition) (tidegate_core_partition_high_watermark)
            - on (topic, partition) group_right tidegate:group_offset
          ) > 0
          unless
          sum by (group, topic) (changes(tidegate_core_group_committed_offset[15m])) > 0
          unless on (group, topic) tidegate:expiring_records
          unless on (group) tidegate_sink_batch_age_seconds > 120
          unless on (group) tidegate_sink_paused == 1
          unless on () tidegate:core_down
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Group {{ $labels.group }} lags by {{ $value }} records in {{ $labels.topic }}, and makes no progress
          description: >-
            The group's consumers have stopped, hang, or keep failing on the same event. The events stay until retention
            (`retention.ms`) deletes them. First: check that the consumers are running, and read their logs. Delete the
            group if it is no longer used.

      - alert: TidegateDiskNearlyFull
        expr: >-
          (tidegate_core_disk_free_bytes / tidegate_core_disk_size_bytes < 1 - 0.9
          or tidegate_edge_disk_free_bytes / tidegate_edge_disk_size_bytes < 1 - 0.9
          or on (edge) min by (edge) (tidegate_bridge_edge_disk_free_bytes / tidegate_bridge_edge_disk_size_bytes) < 1 - 0.9)
          unless on (instance) tidegate_edge_takes_events == 0
          unless on (edge) tidegate_bridge_edge_full_streams > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ or $labels.edge $labels.instance }} has {{ $value | humanizePercentage }} of its disk left"
          description: >-
            A core node with a full disk accepts no events. An edge stops acknowledging events at `disk_free_bytes_min`.
            First: find out what uses the space. On the core, lower `retention.ms` or `retention.bytes` of the largest
            streams (`topk(5, sum by (topic) (tidegate_core_partition_size_bytes))`). On an edge, restore the uplink.

      - alert: TidegateRecordsLost
        expr: >-
          sum by (instance) (tidegate_core_partition_lost_records) > 0
        labels:
          severity: critical
        annotations:
          summary: Disk damage on {{ $labels.instance }} destroyed {{ $value }} records
          description: >-
            These records had no other copy. First: run `tidegate doctor`, which lists their streams and
            offsets. Keep the damaged files that the node set aside, and replace the disk. The alert ends when you
            remove those files.

      - alert: TidegateCardWearsFast
        expr: >-
          min by (edge) (tidegate_bridge_edge_card_life_seconds) / 86400 / 365 < 3
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: Edge {{ $labels.edge }} wears out its SD card in {{ $value | printf "%.1f" }} years
          description: >-
            The edge's SD card will wear out early. First: run `tidegate status`, which gives the write budget that suits
            the card. An SSD, a larger card, or QoS 0 for fast readings helps without delaying devices.

      - alert: TidegateCertificateEndsSoon
        expr: >-
          min by (name) (
            tidegate_certificate_expiry_timestamp_seconds
            or label_replace(tidegate_bridge_edge_certificate_expiry_timestamp_seconds > 0, "name", "$1", "edge", "(.*)")
          ) - time() < 30 * 86400 >= 7 * 86400
          or min by (name) (tidegate_ca_expiry_timestamp_seconds)
          - time() < 365 * 86400 >= 7 * 86400
        labels:
          severity: warning
        annotations:
          summary: The certificate of {{ $labels.name }} expires in {{ $value | humanizeDuration }}
          description: >-
            Sites and servers should have renewed by themselves. First: run `sudo tidegate doctor COMPONENT` on the
            machine to see why it has not. Renew any other certificate with `tidegate pki issue NAME --renew`, and
            replace a CA with `tidegate pki rotate`.

      - alert: TidegateCertificateEnds
        expr: >-
          min by (name) (
            tidegate_certificate_expiry_timestamp_seconds
            or label_replace(tidegate_bridge_edge_certificate_expiry_timestamp_seconds > 0, "name", "$1", "edge", "(.*)")
          ) - time() < 7 * 86400
        labels:
          severity: critical
        annotations:
          summary: The certificate of {{ $labels.name }} expires within 7 days, or has expired
          description: >-
            After it expires, every new connection is rejected, and edges keep their events. First: run
            `sudo tidegate doctor COMPONENT` on the machine today, to see why it has not renewed. If you issued the
            certificate by hand, run `tidegate pki issue NAME --renew`, and copy the new files to the machine.

      - alert: TidegateEdgeHasTwin
        expr: >-
          max by (edge) (tidegate_bridge_edge_has_twin) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Two edges have the id {{ $labels.edge }}
          description: >-
            The two edges keep disconnecting each other. Usually an SD card was cloned. First: find both addresses in
            the monitor or in the edges' logs. Let the copy forward its backlog, and then join it under its own name. If
            the copy is not yours, run `tidegate site revoke`.

      - alert: TidegateEdgeClockIsOff
        expr: >-
          min by (edge) (abs(tidegate_bridge_edge_clock_offset_seconds) and tidegate_bridge_edge_online == 1) > 10
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The clock of edge {{ $labels.edge }} is off by {{ $value | humanizeDuration }}
          description: >-
            The edge's events have wrong timestamps. First: run `timedatectl` on the edge, and check that the site's
            firewall allows NTP. If all edges have this alert, the bridge's clock is wrong.

      - alert: TidegateBridgeRefusesSites
        expr: >-
          tidegate_bridge_admits_edges == 0
          unless on (instance) (tidegate_bridge_core_connections == 0 or tidegate_bridge_transport_up == 0)
          unless on () tidegate:core_down
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses every site"
          description: >-
            The bridge can't confirm that the cluster's site list is up to date, so the edges keep their events. First:
            run `tidegate status`, which gives the reason. After a rollback, run `sudo tidegate site sync --recover`.

      - alert: TidegateEdgeRefused
        expr: >-
          max by (edge) (tidegate_bridge_edge_refused) == 1
          unless on () (tidegate:cloud_down or tidegate:leaderless_partitions or tidegate_core_failed_partitions > 0
          or ALERTS{alertname="TidegateBatchesRefused"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: A bridge refuses the connection or the events of edge {{ $labels.edge }}
          description: >-
            The edge's events do not arrive. First: run `tidegate status`, which gives the reason, such as a certificate
            without the role edge, a stream that the bridge does not allow, or a missing ACL.

      - alert: TidegateSiteNeverReported
        expr: >-
          max by (edge) (tidegate_bridge_edge_never_reported) == 1 unless on () tidegate:cloud_down
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Site {{ $labels.edge }} has joined, and has never reported
          description: >-
            The site has its certificate, but its edge has not connected. First: run `sudo tidegate doctor edge` at the
            site. If the site is not needed, run `tidegate site remove`.

      - alert: TidegateMachinesWaitToJoin
        expr: >-
          max by (reason) (tidegate_bridge_machines_waiting) > 0 unless on () tidegate:cloud_down
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: New machines can't join without an operator ({{ $labels.reason }})
          description: >-
            A machine waits for approval, asks for a name that is taken, or has a token that is used up or has expired.
            First: run `tidegate status`, which lists the names and the command that helps.

      - alert: TidegateSitesDiffer
        expr: >-
          max by (state) (tidegate_bridge_sites_differing{state=~"overdue|newer|unable|left out"}) > 0
          or (max by (state) (tidegate_bridge_sites_differing{state="stopped"}) > 0
          unless on () tidegate_bridge_sites_differing{state=~"failed|rolled back"} > 0)
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Sites don't reach their desired state without an operator ({{ $labels.state }})
          description: >-
            A rollout has stopped, or the gateway leaves a site alone. First: run `tidegate site desired`, which lists
            each site and the reason.

      - alert: TidegateEdgeUpgradeFailed
        expr: >-
          max by (edge) (tidegate_bridge_edge_upgrade_failed) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The upgrade of edge {{ $labels.edge }} has failed
          description: >-
            The site runs its previous version. First: run `tidegate status`, which gives the reason. Then upgrade the site
            again, or dismiss the failure with `tidegate site upgrade --cancel SITE`.

      - alert: TidegateEdgeLacksAccounts
        expr: >-
          max by (edge) (tidegate_bridge_edge_lacks_accounts) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Edge {{ $labels.edge }} has lost its device accounts
          description: >-
            The edge's disk was replaced, or its accounts file is damaged. It now admits devices without their accounts,
            or rejects them all. First: run `tidegate device sync SITE`.

      - alert: TidegateSinkStuck
        expr: >-
          tidegate_sink_target_up == 0 or on (instance) tidegate_sink_batch_age_seconds > 120
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} can't write to its destination"
          description: >-
            The sink's events wait in the core. First: run `tidegate status`, or look for
            `sink_waits_for_target` in the sink's log. Both give the destination's error.

      - alert: TidegateSinkPaused
        expr: >-
          tidegate_sink_paused == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is paused, because its disk is nearly full"
          description: >-
            The sink's events wait in the core. It resumes when there is room. First: run
            `tidegate status`, which shows what the sink holds, and a retention that fits.

      - alert: TidegateSinkSetsEventsAside
        expr: >-
          increase(tidegate_sink_rejected_events_total[60m]) + increase(tidegate_sink_unreadable_events_total[60m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has set events aside"
          description: >-
            The destination has rejected events, or the sink could not read them. The other events arrive. First: read
            the sink's log, which gives each event and the reason.

      - alert: TidegateSinkLeavesValuesOut
        expr: >-
          tidegate_sink_notices > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} leaves values out of its tables"
          description: >-
            The sink has reached a limit on series, can't read some payloads, or lacks the mappings. It still stores
            the raw events. Or its retention in PostgreSQL waits or fails. First: run `tidegate status`, which names the
            site, the topic and the next step.

      - alert: TidegateGroupLosesEvents
        expr: >-
          tidegate:expiring_records
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Group {{ $labels.group }} is losing {{ $value }} records of {{ $labels.topic }} to retention
          description: >-
            Records that the group has not read have used 80 % of their retention time or size, or are already deleted.
            First: raise the retention with `tidegate stream alter`, and let the group catch up. If the group is no
            longer needed, run `tidegate group delete`.

      - alert: TidegateEdgeStorageVolatile
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="in RAM"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "Edge {{ $labels.edge }} keeps its event log in RAM, so a reboot or a power cut loses acknowledged events"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            turn the overlay off, or move the edge's data to a data partition; see `tidegate manual sites/read-only-root`.

      - alert: TidegateEdgeBudgetDelaysDevices
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="budget"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} delays PUBACKs to keep its write budget"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            if devices fall behind, raise or remove disk_write_budget_gb_day.

      - alert: TidegateEdgeReadingsStopped
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="no readings"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} stores none of its usual readings"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            check its devices, its log, and its settings forward and local. If this is meant, set quiet_days or quiet_s_max; see `tidegate manual sites/stopped-readings`.

      - alert: TidegateEdgeTopicsStopped
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="not forwarded"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} has topics with readings that its setting forward no longer matches"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            correct the setting forward, or add the topics to the setting local if they are meant to stay at the site. `tidegate status` lists them.

      - alert: TidegateEdgeBatchStuck
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="stuck batch"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} has a batch that does not get through, and the batch's stream waits for it"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            look for uplink.batch_stuck in the edge's log, and for a size limit in a broker or proxy on the uplink.

      - alert: TidegateEdgePossibleDuplicates
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="duplicates"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} has lately sent events that may be stored twice"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            read the reason in the edge's log. The count ends after 24 hours online without a further one.

      - alert: TidegateEdgeEvictsSessions
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="sessions"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} has dropped messages or sessions of offline clients to make room for others"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            give an app that leaves sessions behind a fixed client id or a clean session, or raise queue_total_bytes_max or sessions_max.

      - alert: TidegateEdgeRejectedSettings
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="config"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} has rejected or rolled back its desired configuration"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            run `tidegate config diff`, and correct the configuration.

      - alert: TidegateEdgePolicyUnfit
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="policy"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} has stream settings that do not fit its events"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            compare the stream's settings with the events that `tidegate tail` shows.

      - alert: TidegateEdgeOpenToAnyone
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="open"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} admits clients without a login, as it did before its upgrade"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            give its devices accounts, or set allow_anonymous = true at the site; see `tidegate manual sites/devices#close-an-open-site`.

      - alert: TidegateEdgeUpgradeWaits
        expr: >-
          max by (edge) (tidegate_bridge_edge_problem{cause="upgrade waits"}) == 1
          unless on (edge) tidegate_bridge_edge_refused == 1
          unless on () tidegate:cloud_down
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Edge {{ $labels.edge }} can't start its upgrade yet, and keeps trying"
          description: >-
            The edge's status report shows this problem, and `tidegate status` gives the details. First:
            check that the site can reach the repository, or run `tidegate site upgrade --cancel SITE`.
