# Alert rules for a Tidegate gateway. Each says what it means for the events, and what to do first.
# severity: critical = events are lost, refused or about to be; warning = they are safe, and something needs a look.
# Rules about edges use what the bridges know, too. Give an edge that is scraped the label `edge`, as prometheus.yml
# does, and it gets one alert, not one from each side.
# One cause gives one alert: `unless` leaves out what follows from another. All rules are in one group, so that each sees
# what the records at its top found at that very moment.
# alerts.test.yml tests every rule: `promtool test rules alerts.test.yml`.
groups:
  - name: tidegate
    rules:
      - record: tidegate:no_controller
        expr: sum(tidegate_core_is_controller) == 0 unless sum(tidegate_core_hears_controller) > 0

      - record: tidegate:leaderless_partitions
        # A node that is cut off, or whose replica has failed, does not hear of leaders.
        expr: >-
          max(tidegate_core_leaderless_partitions unless tidegate_core_is_cut_off == 1 unless tidegate_core_failed_partitions > 0) > 0

      - record: tidegate:core_down
        expr: tidegate:no_controller or max(up{job="tidegate-core"}) == 0

      - record: tidegate:cloud_down
        # No edge can deliver, and another alert says why.
        expr: >-
          tidegate:core_down or max(up{job="tidegate-bridge"}) == 0
          or max(tidegate_bridge_core_connections) == 0 or max(tidegate_bridge_transport_up) == 0

      - alert: TidegateEdgeOffline
        # The longest silence that a bridge knows of: over a day, so that a bridge that starts again does not forget.
        expr: >-
          time() - max by (edge) (max_over_time(tidegate_bridge_edge_last_online_timestamp_seconds[1d])) > 1800
          unless on (edge) tidegate_bridge_edge_removed == 1
          unless on (edge) tidegate_edge_uplink_up == 0
          unless on () last_over_time(tidegate:cloud_down[10m])
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Edge {{ $labels.edge }} has not been heard for {{ $value | humanizeDuration }}
          description: >-
            No bridge has had a presence of edge {{ $labels.edge }} for {{ $value | humanizeDuration }}. If the edge runs, it
            stores events on its own disk meanwhile and sends them later; nothing is lost until its backlog is full.
            First: is the site's link up (ping its gateway)? Then, on the edge: `curl http://ADDRESS/readyz`, and its log
            for `uplink.unreachable` or `uplink.disconnected`, which say why.

      - alert: TidegateEdgeUplinkDown
        expr: >-
          tidegate_edge_uplink_up == 0
          unless on (edge) tidegate_bridge_edge_has_twin == 1
          unless on () tidegate:cloud_down
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The uplink of {{ $labels.instance }} has been down for half an hour
          description: >-
            The edge stores events and can't send them. First: does its broker or bridge answer at the address of the
            setting `uplink`? A bridge that can't reach its core gives no welcome either: look at `/readyz` of the bridge.

      - alert: TidegateEdgeBacklogGrows
        # Growing for half an hour although the uplink is there, and at least ten minutes old: a burst that drains does not count.
        expr: >-
          (min_over_time(deriv(tidegate_edge_backlog_bytes[10m])[30m:1m]) > 0
          and tidegate_edge_backlog_oldest_age_seconds > 600
          unless tidegate_edge_uplink_up == 0
          or on (edge) max by (edge) (
            delta(tidegate_bridge_edge_backlog_bytes[30m]) > 0
            and min_over_time(tidegate_bridge_edge_online[30m]) == 1
            and time() - (tidegate_bridge_edge_backlog_oldest_timestamp_seconds > 0) > 1800
          ))
          unless on () (tidegate:cloud_down or tidegate:leaderless_partitions or tidegate_core_failed_partitions > 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The backlog of {{ or $labels.edge $labels.instance }} has grown for half an hour
          description: >-
            More comes in than goes out. The link or the core is too slow. First: on the edge,
            compare `rate(tidegate_edge_freed_events_total[5m])` with `rate(tidegate_edge_stored_events_total[5m])`, and look
            at `tidegate_edge_uplink_rtt_seconds` and at TidegateProduceSlow.

      - alert: TidegateEdgeBacklogNearLimit
        expr: >-
          (tidegate_edge_backlog_bytes / tidegate_edge_backlog_bytes_max > 0.8
          or on (edge) max by (edge) (tidegate_bridge_edge_backlog_bytes / (tidegate_bridge_edge_backlog_bytes_max > 0)) > 0.8)
          unless on (instance) tidegate_edge_takes_events == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The backlog of {{ or $labels.edge $labels.instance }} is at {{ $value | humanizePercentage }} of its limit
          description: >-
            At the limit the edge acknowledges nothing more to devices (`when_full = refuse`), or drops the oldest events with
            a loss record (`drop_oldest`). First: bring the uplink back. If that takes long and the disk has room, raise
            `backlog_bytes_max` and restart the edge: what it stored stays.

      - alert: TidegateEdgeTakesNothing
        expr: tidegate_edge_takes_events == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} acknowledges no events"
          description: >-
            Its event log or its disk is full, or failed: `/readyz` says which. Devices keep what is not acknowledged as long as
            they can. First: free space on the disk, or bring the uplink back. After a failed disk the edge ends by itself; what
            was acknowledged is on the disk.

      - alert: TidegateEdgeRefusesDevices
        # For ten minutes: a device that may not send what it sends tries again and again.
        expr: >-
          increase(tidegate_edge_refused_messages_total[5m]) + increase(tidegate_edge_refused_logins_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has refused devices for 10 minutes"
          description: >-
            A device has a wrong password, or publishes where `acl_file` does not let it, and those messages
            are dropped. Or a stranger tries passwords. First: the edge's log, `mqtt_not_authorized`, names
            client, address and topic.

      - alert: TidegateEventsLost
        expr: >-
          sum by (instance, reason) (increase(tidegate_edge_lost_events_total[15m])) > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} gave up {{ $value | printf "%.0f" }} events: {{ $labels.reason }}'
          description: >-
            First: each range is in the stream tidegate.losses with its reason: `tidegate tail tidegate.losses --core ADDRESS`.
            backlog_full: the log was full and `when_full = drop_oldest`. refused: the core will never take them; the batches
            are kept in the edge's log (table refused_batches) for you to look at.

      - alert: TidegateEventsLostFarAway
        expr: >-
          max by (edge) (increase(tidegate_bridge_edge_lost_events_total[15m])) > 0
          unless on (edge) increase(tidegate_edge_lost_events_total[1d]) > 0
        labels:
          severity: critical
        annotations:
          summary: 'Edge {{ $labels.edge }} gave up {{ $value | printf "%.0f" }} events'
          description: >-
            As TidegateEventsLost, told by the edge's presence for edges that can't be scraped. First: the stream tidegate.losses
            has each range and its reason: `tidegate tail tidegate.losses --core ADDRESS`.

      - alert: TidegateBridgeWithoutCore
        expr: tidegate_bridge_core_connections == 0 unless on () tidegate:core_down
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no connection to the core"
          description: >-
            Its edges get no acknowledgement and keep their events. First: `curl http://ADDRESS/readyz` of the bridge, then of
            the core nodes; is the setting `core` right, and does the network let the bridge through to each node's address?

      - alert: TidegateBridgeWithoutEdges
        expr: tidegate_bridge_transport_up == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is not connected to its broker"
          description: >-
            Nothing comes through this bridge. First: is the broker of the setting `broker` up, and does its log say why it
            refuses the bridge's connection or subscription?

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
            `tidegate_bridge_refused_batches_total` has the reasons.
            Errors that pass (not_leader_or_follower, network_exception) mean that the core is in trouble: events wait at the
            edges. Others (message_too_large, stream_not_allowed) mean that edge, bridge and core are set differently. First: the log
            line `batch_refused` of the bridge names the edge and the reason.

      - alert: TidegateProduceSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(tidegate_bridge_produce_seconds_bucket[5m]))) > 1
          unless on (instance) tidegate_bridge_core_connections == 0
          unless on () (tidegate:core_down or tidegate:leaderless_partitions or tidegate_core_failed_partitions > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 99th percentile of {{ $labels.instance }}'s produces is {{ $value | humanizeDuration }}
          description: >-
            A produce is answered once a majority of the core has it on disk. First: which disk is slow
            (`histogram_quantile(0.99, sum by (instance, le) (rate(tidegate_core_sync_seconds_bucket[5m])))`), is a follower
            behind (`tidegate_core_partition_replicas_behind`), is a core node's CPU at one second a second
            (`rate(process_cpu_seconds_total[1m])`)?

      - alert: TidegatePartDown
        # An edge that bridges know has TidegateEdgeOffline.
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
            Prometheus gets no metrics from it. First: does the process run, and what are the last lines of its log? A core node
            may be missing without harm as long as a majority is there; then there is no reserve left.

      - alert: TidegatePartitionWithoutLeader
        expr: tidegate:leaderless_partitions unless tidegate:no_controller
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions have no leader"
          description: >-
            They take no events and can't be read; events wait at the edges. An election takes a second or two, so a majority of
            their replicas is gone, or can't reach each other. First: bring nodes back; never delete a data directory to do so.
            `kcat -L -b ADDRESS` shows which partitions, and where their replicas are; `up == 0` which nodes are down.

      - alert: TidegateNoController
        expr: tidegate:no_controller
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The core has no controller
          description: >-
            No topic can be made, and no replica moved. A majority of the voters (the
            setting `voters`) has to be up and to reach each other; a node that hears none turns clients away.
            First: start the nodes that `up == 0` names; if all run, look at the network between them.

      - alert: TidegateNodeCutOff
        expr: tidegate_core_is_cut_off == 1 unless on () tidegate:no_controller
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is cut off from the cluster, and turns clients away"
          description: >-
            It runs and hears no controller. First: the network between the nodes, on the very port that clients use.

      - alert: TidegateReplicasBehind
        expr: >-
          count(tidegate_core_partition_replicas_behind > 0)
          unless on () (up{job="tidegate-core"} == 0 or tidegate_core_is_cut_off == 1 or tidegate_core_failed_partitions > 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions have replicas that are behind"
          description: >-
            Nothing is lost, but fewer nodes have the newest events than should. First: `tidegate doctor --core`. A node that came back
            catches up at `recovery_bytes_per_s`; if it does not, look for a slow or full disk there.

      - alert: TidegateReplicasFailed
        expr: tidegate_core_failed_partitions > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} replicas failed"
          description: >-
            The disk failed under them, or bytes in them are damaged; other nodes lead these partitions. First: the node's log
            says which and why, and the kernel's (`dmesg`) what the disk did. After replacing the disk start the node: it
            copies what it lacks from the others.

      - alert: TidegateDiskDamage
        expr: >-
          increase(tidegate_core_scrub_damage_total[1h]) > 0
          unless on (instance) tidegate_core_partition_lost_records > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} read back something else than it wrote"
          description: >-
            The background check found damaged segments, and the node fetches them anew from the others: nothing is lost as long as
            a majority is sound. First: the node's log says which partitions; look at the disk (`dmesg`, `smartctl`), and replace
            it if this comes again.

      - alert: TidegateManyElections
        # More than three for every partition, in ten minutes; a node that stops causes one or two.
        expr: >-
          sum(increase(tidegate_core_elections_won_total[10m]))
          > 3 * count(max by (topic, partition) (tidegate_core_partition_leader_epoch))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Leaders of partitions change again and again
          description: >-
            Each change holds up its partitions for about a second. Nodes lose each other for longer than
            `election_timeout_ms`. First: the network between them, CPU (`rate(process_cpu_seconds_total[1m])`), swapping.

      - alert: TidegateGroupStandsStill
        # Behind, and not one commit in 15 minutes.
        expr: >-
          sum by (group, topic) (
            max by (topic, partition) (tidegate_core_partition_high_watermark)
            - on (topic, partition) group_right
            max by (group, topic, partition) (tidegate_core_group_committed_offset)
          ) > 0
          unless
          sum by (group, topic) (changes(tidegate_core_group_committed_offset[15m])) > 0
          unless on () tidegate:core_down
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Group {{ $labels.group }} is {{ $value }} records behind in {{ $labels.topic }} and does not move
          description: >-
            Its consumers are gone, hang, or fail on the same event again and again. Events stay until the topic's retention
            deletes them (`retention.ms`). First: do its processes run, and what do their logs say? Delete a group that is gone for good.

      - alert: TidegateDiskNearlyFull
        expr: >-
          (tidegate_core_disk_free_bytes / tidegate_core_disk_size_bytes < 0.1
          or tidegate_edge_disk_free_bytes / tidegate_edge_disk_size_bytes < 0.1
          or on (edge) min by (edge) (tidegate_bridge_edge_disk_free_bytes / tidegate_bridge_edge_disk_size_bytes) < 0.1)
          unless on (instance) tidegate_edge_takes_events == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ or $labels.edge $labels.instance }} has {{ $value | humanizePercentage }} of its disk left"
          description: >-
            A core node with a full disk takes nothing; an edge stops acknowledging at `disk_free_bytes_min`. First: what
            takes the space? On the core set `retention.ms` or `retention.bytes` of the largest topics
            (`topk(5, sum by (topic) (tidegate_core_partition_size_bytes))`); on an edge bring the uplink back.

      - alert: TidegateRecordsLost
        expr: >-
          sum by (instance) (tidegate_core_partition_lost_records) > 0
        labels:
          severity: critical
        annotations:
          summary: Damage on {{ $labels.instance }} took {{ $value }} records
          description: >-
            They had no other copy. First: `tidegate doctor --core ADDRESS` names streams and offsets; keep the files
            that were set aside, and replace the disk. The alert ends when those files are removed.

      - alert: TidegateCardWearsFast
        expr: >-
          max by (edge) (tidegate_bridge_edge_disk_written_bytes_per_day / (tidegate_bridge_edge_disk_write_budget_bytes_per_day > 0)) > 1.5
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: Edge {{ $labels.edge }} writes {{ $value | humanize }} times its budget
          description: >-
            Its card will wear out early. First: `tidegate doctor edge` there says when. Raise `commit_interval_ms_max`,
            or fit a larger card or an SSD and raise `disk_write_budget_gb_day`.

      - alert: TidegateCertificateEndsSoon
        expr: >-
          min by (name) (
            tidegate_certificate_expiry_timestamp_seconds
            or label_replace(tidegate_bridge_edge_certificate_expiry_timestamp_seconds > 0, "name", "$1", "edge", "(.*)")
          ) - time() < 30 * 86400 >= 7 * 86400
        labels:
          severity: warning
        annotations:
          summary: The certificate of {{ $labels.name }} ends in {{ $value | humanizeDuration }}
          description: >-
            First: `tidegate pki issue NAME --dir pki --renew`, and copy the files to its machine. A site that has
            joined should have renewed by itself: `tidegate doctor edge` there says why it has not.

      - alert: TidegateCertificateEnds
        expr: >-
          min by (name) (
            tidegate_certificate_expiry_timestamp_seconds
            or label_replace(tidegate_bridge_edge_certificate_expiry_timestamp_seconds > 0, "name", "$1", "edge", "(.*)")
          ) - time() < 7 * 86400
        labels:
          severity: critical
        annotations:
          summary: The certificate of {{ $labels.name }} ends within a week, or has ended
          description: >-
            From its end on every new connection is refused, and edges keep their events. First: renew it today, as for
            TidegateCertificateEndsSoon.

      - alert: TidegateEdgeHasTwin
        expr: >-
          max by (edge) (tidegate_bridge_edge_has_twin) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Another edge has the id {{ $labels.edge }}
          description: >-
            The two throw each other out; mostly a card was cloned. First: the monitor and both logs name the addresses.
            Let the copy send its backlog, then join under a name of its own. If it is none of yours: `tidegate site
            revoke`.

      - alert: TidegateEdgeClockIsOff
        expr: >-
          min by (edge) (abs(tidegate_bridge_edge_clock_offset_seconds) and tidegate_bridge_edge_online == 1) > 60
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The clock of edge {{ $labels.edge }} is off by {{ $value | humanizeDuration }}
          description: >-
            Its events bear wrong times. First: `timedatectl` there, and whether the site lets NTP out. If all edges
            have it, it is the bridge's clock.
