# Unit tests of alerts.yml: `promtool test rules deploy/alerts.test.yml`.

rule_files:
  - alerts.yml

evaluation_interval: 15s

tests:
  # A healthy cluster raises no alerts.
  - interval: 15s
    input_series:
      - { series: 'up{job="roster", cluster="c", instance="a"}', values: "1x80" }
      - { series: 'up{job="roster", cluster="c", instance="b"}', values: "1x80" }
      - { series: 'roster_raft_has_leader{job="roster", cluster="c", instance="a"}', values: "1x80" }
      - { series: 'roster_raft_has_leader{job="roster", cluster="c", instance="b"}', values: "1x80" }
      - { series: 'roster_ready{job="roster", cluster="c", instance="a"}', values: "1x80" }
      - { series: 'roster_raft_leader_changes_total{job="roster", cluster="c", instance="a"}', values: "1x20 2x60" }
      - { series: 'roster_raft_follower_lag_entries{job="roster", cluster="c", instance="a", node="2"}', values: "12x80" }
      - { series: 'roster_self_preservation_active{job="roster", cluster="c", instance="a", scope="all"}', values: "0x80" }
      - { series: 'roster_disk_writable{job="roster", cluster="c", instance="a"}', values: "1x80" }
      # A worker died, and others took over its shards.
      - { series: 'roster_shards{job="roster", cluster="c", instance="a", state="unassigned"}', values: "0x58 6x2 0x20" }
      - { series: 'roster_history_open{job="roster", cluster="c", instance="a"}', values: "1x80" }
      # A certificate that is valid for one day.
      - { series: 'roster_certificate_expires_timestamp_seconds{job="roster", cluster="c", instance="a"}', values: "86400x80" }
      - { series: 'roster_certificate_alarm_timestamp_seconds{job="roster", cluster="c", instance="a"}', values: "77760x80" }
      - { series: 'roster_history_enabled{job="roster", cluster="c", instance="a"}', values: "1x80" }
      # Node b has the history disabled.
      - { series: 'roster_history_open{job="roster", cluster="c", instance="b"}', values: "0x80" }
      - { series: 'roster_history_enabled{job="roster", cluster="c", instance="b"}', values: "0x80" }
      # One node has applied more entries, so the hashes cannot be compared.
      - { series: 'roster_state_hash{job="roster", cluster="c", instance="a"}', values: "7x80" }
      - { series: 'roster_state_hash_index{job="roster", cluster="c", instance="a"}', values: "1024x80" }
      - { series: 'roster_state_hash{job="roster", cluster="c", instance="b"}', values: "8x80" }
      - { series: 'roster_state_hash_index{job="roster", cluster="c", instance="b"}', values: "2048x80" }
    alert_rule_test:
      - { eval_time: 15m, alertname: RosterNoLeader, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterNodeDown, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterNotReady, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterLeaderChanges, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterFollowerLags, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterSelfPreservation, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterShardsUnassigned, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterShardsSuspect, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterReadOnly, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterDiskReadOnly, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterHistoryOff, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterStateMismatch, exp_alerts: [] }
      - { eval_time: 15m, alertname: RosterCertificateExpires, exp_alerts: [] }

  # One of two nodes is down, and the other one loses the leader after three minutes.
  - interval: 15s
    input_series:
      - { series: 'up{job="roster", cluster="c", instance="a"}', values: "1x40" }
      - { series: 'up{job="roster", cluster="c", instance="b"}', values: "0x40" }
      - { series: 'roster_raft_has_leader{job="roster", cluster="c", instance="a"}', values: "1x12 0x28" }
      - { series: 'roster_ready{job="roster", cluster="c", instance="a"}', values: "1x12 0x28" }
    alert_rule_test:
      - eval_time: 2m
        alertname: RosterNoLeader
        exp_alerts: []
      - eval_time: 2m
        alertname: RosterNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: b }
            exp_annotations:
              summary: Roster node b of cluster c does not respond
              description: >-
                A cluster of three nodes tolerates one failed node; if another one fails, it has no leader and accepts no
                writes. Check that the process is running and that Prometheus can reach it, then read its log.
      - eval_time: 5m
        alertname: RosterNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c }
            exp_annotations:
              summary: Roster cluster c has no leader
              description: >-
                All writes, heartbeats and consistent reads fail, and no instance is evicted, until a majority of the
                nodes can reach each other. Check that the nodes are running and that their peer ports are reachable.
                `roster diagnose` queries all nodes and reports what is wrong.
      - eval_time: 6m
        alertname: RosterNotReady
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Roster node a of cluster c is running but not ready
              description: >-
                GET /readyz?verbose on the node lists the failed checks with their reasons. A node that is still loading
                its state becomes ready without intervention.

  # No node responds.
  - interval: 15s
    input_series:
      - { series: 'up{job="roster", cluster="c", instance="a"}', values: "0x20" }
    alert_rule_test:
      - eval_time: 2m
        alertname: RosterNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c }
            exp_annotations:
              summary: Roster cluster c has no leader
              description: >-
                All writes, heartbeats and consistent reads fail, and no instance is evicted, until a majority of the
                nodes can reach each other. Check that the nodes are running and that their peer ports are reachable.
                `roster diagnose` queries all nodes and reports what is wrong.

  # A slow disk, a lagging follower, frequent leader changes, a full disk, and a failed history.
  - interval: 15s
    input_series:
      - { series: 'roster_raft_log_write_duration_seconds_bucket{job="roster", cluster="c", instance="a", le="0.064"}', values: "0x80" }
      - { series: 'roster_raft_log_write_duration_seconds_bucket{job="roster", cluster="c", instance="a", le="0.256"}', values: "0+100x80" }
      - { series: 'roster_raft_log_write_duration_seconds_bucket{job="roster", cluster="c", instance="a", le="+Inf"}', values: "0+100x80" }
      - { series: 'roster_raft_follower_lag_entries{job="roster", cluster="c", instance="a", node="2"}', values: "20000x80" }
      - { series: 'roster_raft_leader_changes_total{job="roster", cluster="c", instance="a"}', values: "0+1x80" }
      - { series: 'roster_disk_writable{job="roster", cluster="c", instance="a"}', values: "0x80" }
      - { series: 'roster_history_open{job="roster", cluster="c", instance="a"}', values: "0x80" }
      - { series: 'roster_history_enabled{job="roster", cluster="c", instance="a"}', values: "1x80" }
    alert_rule_test:
      - eval_time: 15m
        alertname: RosterHistoryOff
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Roster node a is not recording history because of an error
              description: >-
                Watchers that were disconnected for a long time cannot resume on this node and have to list everything
                again. Search the node's log for "history" to find the error, correct it, and restart the node.
      - eval_time: 15m
        alertname: RosterLogSyncSlow
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Writes to the Raft log of Roster node a take 254.1ms (99th percentile)
              description: >-
                Every write to the cluster waits for the disks of a majority of the nodes. Move the data directory to a
                faster disk, or to one that no other process uses.
      - eval_time: 15m
        alertname: RosterFollowerLags
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, node: "2" }
            exp_annotations:
              summary: Roster node 2 of cluster c is 20000 log entries behind the leader
              description: >-
                If another node fails before this one has caught up, writes have to wait for it. Check that the node is
                running, and look for a slow disk or network.
      - eval_time: 15m
        alertname: RosterLeaderChanges
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c }
            exp_annotations:
              summary: Roster cluster c changed its leader more than 3 times in 15 minutes
              description: >-
                Writes fail during each election. Each new leader gives all sessions a full TTL, so dead instances are
                detected late. Check the nodes for slow disks, CPU starvation, and packet loss between them.
      - eval_time: 1m
        alertname: RosterDiskReadOnly
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Roster node a accepts no writes because its disk is nearly full
              description: >-
                Free space on the file system of its data directory, but delete nothing in the directory itself. The
                node resumes writes automatically once the free space exceeds --disk-reserve-mib by a tenth.

  # Two of three disks are full, and a shard set has no worker.
  - interval: 15s
    input_series:
      - { series: 'roster_ready{job="roster", cluster="c", instance="a"}', values: "0x20" }
      - { series: 'roster_ready{job="roster", cluster="c", instance="b"}', values: "0x20" }
      - { series: 'roster_ready{job="roster", cluster="c", instance="c"}', values: "1x4 0x16" }
      - { series: 'roster_raft_has_leader{job="roster", cluster="c", instance="c"}', values: "1x20" }
      - { series: 'roster_shards{job="roster", cluster="c", instance="c", state="unassigned"}', values: "6x20" }
    alert_rule_test:
      - { eval_time: 1m, alertname: RosterReadOnly, exp_alerts: [] }
      - eval_time: 3m
        alertname: RosterReadOnly
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c }
            exp_annotations:
              summary: Roster cluster c accepts no writes
              description: >-
                No node is ready, although there is a leader, probably because the disks of a majority of the nodes are
                nearly full. `roster cluster show` lists the full disks, and GET /readyz?verbose the failed checks of a
                node. Free some space on the disks; the cluster then resumes writes automatically.
      - eval_time: 3m
        alertname: RosterShardsUnassigned
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c }
            exp_annotations:
              summary: No worker holds 6 shards of Roster cluster c
              description: >-
                No worker of their set is in service or has room, or they are quarantined. `roster cluster show` names the
                set, and says what to do.

  # A quarantined shard is retried for a moment, and a worker keeps failing.
  - interval: 15s
    input_series:
      - { series: 'roster_troubled_shards{job="roster", cluster="c", instance="a", state="quarantined"}', values: "1x8 0 1x20" }
      - { series: 'roster_failing_shard_workers{job="roster", cluster="c", instance="a"}', values: "2x30" }
    alert_rule_test:
      - eval_time: 4m
        alertname: RosterShardsTroubled
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, state: quarantined }
            exp_annotations:
              summary: 1 shards of Roster cluster c are quarantined
              description: >-
                `roster cluster show` names their set, and `roster shards list SET --state quarantined` shows the cause.
      - eval_time: 4m
        alertname: RosterShardWorkersFailing
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c }
            exp_annotations:
              summary: 2 workers of Roster cluster c cannot run their shards
              description: >-
                The other workers have their shards. `roster cluster show` names the set, and `roster shards workers SET` shows
                the errors.

  # Suspect workers keep their shards.
  - interval: 15s
    input_series:
      - { series: 'roster_suspect_shards{job="roster", cluster="c", instance="a"}', values: "16x20" }
    alert_rule_test:
      - eval_time: 3m
        alertname: RosterShardsSuspect
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c }
            exp_annotations:
              summary: Suspect workers hold 16 shards of Roster cluster c; they are not being processed
              description: >-
                Their holders send no heartbeats, but self-preservation or an operator's override delays their eviction.
                `roster shards sets` shows which set that is and the app of its workers. If they are really gone, run
                `roster cluster evictions allow --app APP`, and others take over their shards.

  # Self-preservation raises an alert. Late evictions do not, since self-preservation delays them on purpose.
  - interval: 15s
    input_series:
      - { series: 'roster_self_preservation_active{job="roster", cluster="c", instance="a", scope="app"}', values: "2x80" }
      - { series: 'roster_self_preservation_active{job="roster", cluster="c", instance="b", scope="app"}', values: "2x80" }
      - { series: 'roster_evictions_suspended{job="roster", cluster="c", instance="a"}', values: "500x80" }
      - { series: 'roster_eviction_delay_seconds_bucket{job="roster", cluster="c", instance="a", le="10"}', values: "0x80" }
      - { series: 'roster_eviction_delay_seconds_bucket{job="roster", cluster="c", instance="a", le="300"}', values: "0+10x80" }
      - { series: 'roster_eviction_delay_seconds_bucket{job="roster", cluster="c", instance="a", le="+Inf"}', values: "0+10x80" }
    alert_rule_test:
      - eval_time: 1m
        alertname: RosterSelfPreservation
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c, scope: app }
            exp_annotations:
              summary: "Many instances of Roster cluster c expired at the same time; evictions are slowed down (scope app: 2)"
              description: >-
                The cause may be a network failure rather than dead instances, so they stay registered as suspect and are
                evicted gradually. `roster cluster evictions` shows the affected apps and nodes. If the instances
                are really gone, evict them at the normal rate with `roster cluster evictions allow --app APP`. If the
                network is at fault, keep them until it is repaired with `roster cluster evictions suspend
                --expires 2h`.
      - { eval_time: 15m, alertname: RosterEvictionsLate, exp_alerts: [] }

  # Late evictions without self-preservation.
  - interval: 15s
    input_series:
      - { series: 'roster_evictions_suspended{job="roster", cluster="c", instance="a"}', values: "0x80" }
      - { series: 'roster_eviction_delay_seconds_bucket{job="roster", cluster="c", instance="a", le="10"}', values: "0x80" }
      - { series: 'roster_eviction_delay_seconds_bucket{job="roster", cluster="c", instance="a", le="30"}', values: "0+10x80" }
      - { series: 'roster_eviction_delay_seconds_bucket{job="roster", cluster="c", instance="a", le="+Inf"}', values: "0+10x80" }
    alert_rule_test:
      - eval_time: 15m
        alertname: RosterEvictionsLate
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c }
            exp_annotations:
              summary: Roster cluster c evicts expired instances 29.8s after their TTL ended
              description: >-
                Clients still see dead instances during this time. Either instances expire faster than the eviction
                limit of 10,000 per second, or the leader is overloaded: check its CPU and disk.

  # Two nodes with different states at the same index.
  - interval: 15s
    input_series:
      - { series: 'roster_state_hash{job="roster", cluster="c", instance="a"}', values: "7x20" }
      - { series: 'roster_state_hash_index{job="roster", cluster="c", instance="a"}', values: "2048x20" }
      - { series: 'roster_state_hash{job="roster", cluster="c", instance="b"}', values: "8x20" }
      - { series: 'roster_state_hash_index{job="roster", cluster="c", instance="b"}', values: "2048x20" }
    alert_rule_test:
      - eval_time: 1m
        alertname: RosterStateMismatch
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c }
            exp_annotations:
              summary: Nodes of Roster cluster c have different states
              description: >-
                At least one node has corrupt data, because of a bug in Roster or faulty memory. Compare `state_hashes`
                in GET /v1/node on all nodes to find the one that differs. Stop it, keep its data directory for the bug
                report, and start it with an empty data directory and --replace-disk.

  # Closed watchers, rejected heartbeats, too many of them, and limits that are nearly reached.
  - interval: 15s
    input_series:
      - { series: 'roster_watchers_closed_total{job="roster", cluster="c", instance="a", reason="lagging"}', values: "0+15x120" }
      - { series: 'roster_watchers_closed_total{job="roster", cluster="c", instance="a", reason="compacted"}', values: "0x120" }
      - { series: 'roster_heartbeat_requests_rejected_total{job="roster", cluster="c", instance="a"}', values: "0+30x120" }
      - { series: 'roster_too_many_heartbeats{job="roster", cluster="c", instance="a"}', values: "1x120" }
      - { series: 'process_open_fds{job="roster", cluster="c", instance="a"}', values: "900x120" }
      - { series: 'process_max_fds{job="roster", cluster="c", instance="a"}', values: "1000x120" }
      - { series: 'process_resident_memory_bytes{job="roster", cluster="c", instance="a"}', values: "800000000x120" }
      - { series: 'roster_sentinel_heartbeats_rejected_total{job="roster", cluster="c", instance="a", reason="invalid-ip"}', values: "0+1x120" }
      - { series: 'roster_sentinel_heartbeats_rejected_total{job="roster", cluster="c", instance="a", reason="too-long"}', values: "5x120" }
      - { series: 'roster_shared_ids{job="roster", cluster="c", instance="a"}', values: "2x120" }
      - { series: 'roster_certificate_expires_timestamp_seconds{job="roster", cluster="c", instance="a"}', values: "865500x120" }
      - { series: 'roster_certificate_alarm_timestamp_seconds{job="roster", cluster="c", instance="a"}', values: "600x120" }
      - { series: 'roster_shared_ids{job="roster", cluster="c", instance="b"}', values: "0x120" }
      - { series: 'roster_disk_free_bytes{job="roster", cluster="c", instance="a"}', values: "500000000x120" }
      - { series: 'roster_disk_reserve_bytes{job="roster", cluster="c", instance="a"}', values: "268435456x120" }
      - { series: 'roster_disk_writable{job="roster", cluster="c", instance="a"}', values: "1x120" }
    alert_rule_test:
      - eval_time: 25m
        alertname: RosterWatchersClosed
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Roster node a closes watchers that cannot keep up
              description: >-
                These clients read too slowly, or resume from changes that are no longer retained, and may have to list
                everything again. Check the clients. To retain more changes, raise --watch-cache-mib and --history-mib.
      - eval_time: 25m
        alertname: RosterHeartbeatsRejected
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c }
            exp_annotations:
              summary: Roster cluster c rejects 2 heartbeat requests per second
              description: >-
                Instances whose heartbeats are rejected for a whole TTL are evicted. The nodes log the reasons as "request
                failed". Check whether the leader is overloaded.
      - eval_time: 25m
        alertname: RosterIdsShared
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c }
            exp_annotations:
              summary: 2 ids of Roster cluster c are each shared by several Sentinel transports
              description: >-
                Transports on several machines send the same address, as behind Docker's NAT, so only one of them is
                registered. `roster cluster show` lists them. Give each its own address with
                csp.sentinel.heartbeat.client.ip.
      - eval_time: 25m
        alertname: RosterSentinelHeartbeatsRejected
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, reason: invalid-ip }
            exp_annotations:
              summary: "Roster cluster c rejects heartbeats of Sentinel transports: invalid-ip"
              description: >-
                These machines are missing from the dashboards, and their own logs show no error. The nodes log each
                machine and how to fix it, once per hour.
      - eval_time: 25m
        alertname: RosterTooManyHeartbeats
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c }
            exp_annotations:
              summary: Roster cluster c receives too many heartbeats
              description: >-
                The nodes may be overloaded soon. Run an agent on each host, put the instances of a process on one session, or
                use longer TTLs. If the nodes have CPU to spare, raise --max-heartbeats-per-second.
      - eval_time: 25m
        alertname: RosterConnectionsNearLimit
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Roster node a has 900 connections, open files or watchers, over 80 % of the limit
              description: >-
                Clients are rejected once the limit is reached. Raise --max-connections, --max-watchers or the limit of
                open files (ulimit -n), or distribute the clients over all nodes.
      - eval_time: 25m
        alertname: RosterMemoryHigh
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Roster node a uses 762.9MiB of memory
              description: >-
                About 1,200 bytes per registered instance are normal, in addition to the memory of an empty node. If the
                number of instances explains the usage, give the node more memory and raise the threshold of this alert.
      - eval_time: 25m
        alertname: RosterDiskFillsUp
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Only 476.8MiB are free on the disk of Roster node a
              description: >-
                The node accepts no writes once less than --disk-reserve-mib is free. Free space or enlarge the disk. The
                history of changes can be limited with --history-mib.
      - eval_time: 25m
        alertname: RosterCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: A certificate of Roster node a expires in 10d 0h 0m 0s
              description: >-
                Once it has expired, clients and other nodes refuse to connect to this node. Replace the files in its
                --certs directory; the node reloads them without a restart. `roster cert show` says who signed them and
                when each one expires.

  # A node restarts in two minutes. Later, two are scaled away.
  - interval: 1m
    input_series:
      - { series: 'roster_raft_voters_silent{job="roster", cluster="c", instance="a"}', values: "0 1 1 0x6 2x10" }
    alert_rule_test:
      - { eval_time: 9m, alertname: RosterVoterSilent, exp_alerts: [] }
      - eval_time: 16m
        alertname: RosterVoterSilent
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c }
            exp_annotations:
              summary: 2 voting nodes of Roster cluster c do not respond
              description: >-
                They still count towards the majority. `roster cluster show` lists them. Restart them, or remove any
                that are permanently gone with `roster node remove`.

  # The clock of node 2 falls behind by 90 s, and is corrected five minutes later.
  - interval: 1m
    input_series:
      - { series: 'roster_clock_skew_seconds{job="roster", cluster="c", instance="a", node="2"}', values: "0 -90x4 0x4" }
      - { series: 'roster_clock_skew_seconds{job="roster", cluster="c", instance="a", node="3"}', values: "0.2x10" }
    alert_rule_test:
      - eval_time: 3m
        alertname: RosterClockSkew
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, node: "2" }
            exp_annotations:
              summary: The clock of Roster node 2 of cluster c differs from the others by 1m 30s
              description: >-
                A node whose clock is ahead rejects tokens and certificates before they expire, and a leader with a wrong clock
                gives wrong dates to events and new tokens. Synchronize the clocks of all nodes with NTP.
      - { eval_time: 8m, alertname: RosterClockSkew, exp_alerts: [] }

  # Node a resigns because of a firewall, and the new leader cannot reach it until an operator repairs that.
  - interval: 1m
    input_series:
      - { series: 'roster_raft_resigned{job="roster", cluster="c", instance="a"}', values: "0 1x4 0x4" }
      - { series: 'roster_raft_link_alarms{job="roster", cluster="c", instance="b", alarm="link-failing"}', values: "0 1x4 0x4" }
    alert_rule_test:
      - eval_time: 3m
        alertname: RosterLinkFailing
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, alarm: link-failing }
            exp_annotations:
              summary: Roster cluster c has the alarm link-failing
              description: >-
                A node is running, but does not work properly with the leader. `roster cluster show` names the node and says
                what to check.
      - eval_time: 3m
        alertname: RosterLeaderResigned
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Roster node a has resigned as the leader because of its links
              description: >-
                `roster cluster show` says which links failed. Check the node's firewall and MTU, then clear the alarm with
                `roster node resume`.
      - { eval_time: 8m, alertname: RosterLinkFailing, exp_alerts: [] }
      - { eval_time: 8m, alertname: RosterLeaderResigned, exp_alerts: [] }

  # Two apps lose their last instances for five minutes. Only one of them has subscribers on node b.
  - interval: 1m
    input_series:
      - { series: 'roster_apps_unavailable{job="roster", cluster="c", instance="a"}', values: "0 2x4 0x4" }
      - { series: 'roster_apps_unavailable{job="roster", cluster="c", instance="b"}', values: "0 1x4 0x4" }
    alert_rule_test:
      - { eval_time: 1m, alertname: RosterAppsUnavailable, exp_alerts: [] }
      - eval_time: 3m
        alertname: RosterAppsUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c }
            exp_annotations:
              summary: At least 2 apps of Roster cluster c have subscribers, but no healthy instance
              description: >-
                `roster cluster show` names the apps, and `roster instance list APP` shows the states of their instances.
      - { eval_time: 8m, alertname: RosterAppsUnavailable, exp_alerts: [] }

  # A node heals itself, and an operator deletes its old files five minutes later.
  - interval: 1m
    input_series:
      - { series: 'roster_disk_healed{job="roster", cluster="c", instance="a"}', values: "0 1x4 0x4" }
    alert_rule_test:
      - eval_time: 2m
        alertname: RosterDiskHealed
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Roster node a has recovered from a damaged or outdated disk
              description: >-
                Nothing is lost, but the disk may be failing. `roster cluster show` says what was wrong. Check the disk,
                then delete the set-aside directory in the data directory.
      - { eval_time: 8m, alertname: RosterDiskHealed, exp_alerts: [] }

  # Two tokens are about to expire after ten minutes, and are rotated ten minutes later.
  - interval: 1m
    input_series:
      - { series: 'roster_tokens_expiring{job="roster", cluster="c", instance="a"}', values: "0x9 2x9 0x10" }
      - { series: 'roster_tokens_expiring{job="roster", cluster="c", instance="b"}', values: "0x9 2x9 0x10" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RosterTokenExpires, exp_alerts: [] }
      - eval_time: 15m
        alertname: RosterTokenExpires
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c }
            exp_annotations:
              summary: 2 tokens of Roster cluster c expire soon or have just expired
              description: >-
                When a token expires, its clients lose their instances and locks. `roster token list` shows the affected
                tokens. Rotate the ones that are in use, and revoke the others.
      - { eval_time: 25m, alertname: RosterTokenExpires, exp_alerts: [] }

  # Node a sent the last backup after an hour, and was restarted later. Node b had sent an earlier one.
  - interval: 30m
    input_series:
      - { series: 'roster_backup_served_timestamp_seconds{job="roster", cluster="c", instance="a"}', values: "_x2 3600x10 _x60" }
      - { series: 'roster_backup_served_timestamp_seconds{job="roster", cluster="c", instance="b"}', values: "60x70" }
    alert_rule_test:
      - { eval_time: 26h, alertname: RosterBackupOld, exp_alerts: [] }
      - eval_time: 28h
        alertname: RosterBackupOld
        exp_alerts:
          - exp_labels: { severity: warning, job: roster, cluster: c }
            exp_annotations:
              summary: The last backup of Roster cluster c is 1d 3h 0m 0s old
              description: >-
                If the disks of all nodes are lost, everything since that backup is lost. Look at the job that runs
                `roster backup`: with systemd, `journalctl -u roster-backup`. A full disk or a revoked token may have
                made it fail.

  # Two of three instances of an app are gone.
  - interval: 15s
    input_series:
      - { series: 'roster_app_instances{job="roster", cluster="c", instance="a", app="pay", state="up"}', values: "3x20 1x20" }
      - { series: 'roster_app_instances{job="roster", cluster="c", instance="a", app="pay", state="suspect"}', values: "0x40" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RosterAppInstancesLow, exp_alerts: [] }
      - eval_time: 8m
        alertname: RosterAppInstancesLow
        exp_alerts:
          - exp_labels: { severity: critical, job: roster, cluster: c, app: pay }
            exp_annotations:
              summary: App pay has 1 instances that are up, fewer than 3
              description: >-
                `roster events --app pay --kind instance` shows which instances left, when and why.

  # An agent restarts, and later its host dies. No alert for the nodes fires.
  - interval: 15s
    input_series:
      - { series: 'up{job="roster-agents", cluster="c", instance="h"}', values: "1x4 0x4 1x10 0x40" }
    alert_rule_test:
      - { eval_time: 3m, alertname: RosterAgentDown, exp_alerts: [] }
      - eval_time: 12m
        alertname: RosterAgentDown
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h }
            exp_annotations:
              summary: Roster agent h of cluster c does not respond
              description: >-
                If the agent has exited, the services of its host were evicted, and DNS queries on that host fail.
                `roster host list` shows whether the cluster still hears from it. Check that the host and the agent are
                running, then read the agent's log.
      - { eval_time: 12m, alertname: RosterNodeDown, exp_alerts: [] }
      - { eval_time: 12m, alertname: RosterNoLeader, exp_alerts: [] }

  # An agent is cut off. Then the cluster loses its leader, and finally all its nodes, which must not raise an alert for each agent.
  - interval: 15s
    input_series:
      - { series: 'roster_agent_ready{job="roster-agents", cluster="c", instance="h"}', values: "0x80" }
      - { series: 'up{job="roster-agents", cluster="c", instance="h"}', values: "1x80" }
      - { series: 'up{job="roster", cluster="c", instance="a"}', values: "1x40 0x39" }
      - { series: 'roster_raft_has_leader{job="roster", cluster="c", instance="a"}', values: "1x20 0x19 stale" }
    alert_rule_test:
      - { eval_time: 1m, alertname: RosterAgentNotReady, exp_alerts: [] }
      - eval_time: 4m
        alertname: RosterAgentNotReady
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h }
            exp_annotations:
              summary: Roster agent h of cluster c is not ready
              description: >-
                The services of its host may be missing from the cluster, and its responses may be stale. GET /readyz on
                the agent gives the reason. Check its --endpoint, its token and the network.
      - { eval_time: 4m, alertname: RosterNotReady, exp_alerts: [] }
      - { eval_time: 9m, alertname: RosterAgentNotReady, exp_alerts: [] }
      - { eval_time: 19m, alertname: RosterAgentNotReady, exp_alerts: [] }
      - { eval_time: 19m, alertname: RosterAgentDown, exp_alerts: [] }

  # The cluster rejects two services of an agent. Another is replaced during a deployment, and later by a duplicate.
  - interval: 15s
    input_series:
      - { series: 'roster_agent_services_rejected{job="roster-agents", cluster="c", instance="h"}', values: "0x20 2x80" }
      - { series: 'roster_agent_services_replaced{job="roster-agents", cluster="c", instance="h"}', values: "0x4 1x8 0x8 1x80" }
      - { series: 'roster_agent_token_rejected{job="roster-agents", cluster="c", instance="h"}', values: "0x8 1x80" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RosterAgentTokenRejected, exp_alerts: [] }
      - eval_time: 12m
        alertname: RosterAgentTokenRejected
        exp_alerts:
          - exp_labels: { severity: critical, job: roster-agents, cluster: c, instance: h }
            exp_annotations:
              summary: Cluster c rejects the token of Roster agent h
              description: The agent serves its last known data, and its services will be evicted. Give it a valid token.
      - { eval_time: 6m, alertname: RosterAgentServicesRejected, exp_alerts: [] }
      - eval_time: 12m
        alertname: RosterAgentServicesRejected
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h }
            exp_annotations:
              summary: Cluster c rejects 2 services of Roster agent h
              description: >-
                They are not registered, or their records are stale. The agent's log names each one with the reason,
                such as a missing grant or a quota. The agent keeps retrying.
      - { eval_time: 3m, alertname: RosterAgentServicesReplaced, exp_alerts: [] }
      - eval_time: 20m
        alertname: RosterAgentServicesReplaced
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h }
            exp_annotations:
              summary: Other processes have taken over the ids of 1 services of Roster agent h
              description: >-
                Callers cannot find these services. Two machines have the same name, or two processes on one machine run
                the same service. The agent's log names the ids. Stop one of the two, or give each its own id or
                --hostname.

  # The journals of an agent and of a node stall.
  - interval: 15s
    input_series:
      - { series: 'roster_agent_log_lines_dropped_total{job="roster-agents", cluster="c", instance="h"}', values: "0x20 5x80" }
      - { series: 'roster_log_lines_dropped_total{job="roster", cluster="c", instance="a"}', values: "0x20 5x80" }
    alert_rule_test:
      - { eval_time: 4m, alertname: RosterLogLinesDropped, exp_alerts: [] }
      - eval_time: 8m
        alertname: RosterLogLinesDropped
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h }
            exp_annotations:
              summary: Roster at h drops log lines
              description: >-
                The node or agent keeps working, but its standard error does not accept all lines. Check the process or
                disk that receives the log, such as the journal.
          - exp_labels: { severity: warning, job: roster, cluster: c, instance: a }
            exp_annotations:
              summary: Roster at a drops log lines
              description: >-
                The node or agent keeps working, but its standard error does not accept all lines. Check the process or
                disk that receives the log, such as the journal.
      - { eval_time: 20m, alertname: RosterLogLinesDropped, exp_alerts: [] }

  # The disk of an agent is full for a while.
  - interval: 15s
    input_series:
      - { series: 'roster_agent_files_unwritten{job="roster-agents", cluster="c", instance="h"}', values: "0x8 2x20 0x20" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RosterAgentCannotWrite, exp_alerts: [] }
      - eval_time: 5m
        alertname: RosterAgentCannotWrite
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h }
            exp_annotations:
              summary: Roster agent h cannot write to its data directory
              description: >-
                The agent works from memory, and would lose its latest registrations in a restart. Its log names the files
                and the cause. Free space in its data directory, or repair the disk.
      - { eval_time: 10m, alertname: RosterAgentCannotWrite, exp_alerts: [] }

  # An agent starts with a damaged file.
  - interval: 15s
    input_series:
      - { series: 'roster_agent_services_orphaned{job="roster-agents", cluster="c", instance="h"}', values: "0x8 2x20 0x20" }
    alert_rule_test:
      - { eval_time: 1m, alertname: RosterAgentServicesOrphaned, exp_alerts: [] }
      - eval_time: 4m
        alertname: RosterAgentServicesOrphaned
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h }
            exp_annotations:
              summary: Roster agent h has lost the definitions of 2 services
              description: >-
                The agent has started with a damaged or outdated file. The lost services are no longer checked, and are removed
                5 minutes after its start. Its log names them. Register these services again, and check the disk.
      - { eval_time: 10m, alertname: RosterAgentServicesOrphaned, exp_alerts: [] }

  # One agent fails a tenth of its DNS queries, another a few of very many.
  - interval: 15s
    input_series:
      - { series: 'roster_agent_dns_responses_total{job="roster-agents", cluster="c", instance="h", code="NOERROR"}', values: "0+90x80" }
      - { series: 'roster_agent_dns_responses_total{job="roster-agents", cluster="c", instance="h", code="SERVFAIL"}', values: "0+10x80" }
      - { series: 'roster_agent_dns_responses_total{job="roster-agents", cluster="c", instance="i", code="NOERROR"}', values: "0+9000x80" }
      - { series: 'roster_agent_dns_responses_total{job="roster-agents", cluster="c", instance="i", code="SERVFAIL"}', values: "0+10x80" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RosterAgentDnsFails, exp_alerts: [] }
      - eval_time: 15m
        alertname: RosterAgentDnsFails
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h }
            exp_annotations:
              summary: Roster agent h responds to 10% of its DNS queries with SERVFAIL
              description: >-
                The agent receives queries for apps that it has not cached and cannot fetch: no node responds, its token
                may not read them, or a client queries too many names. See GET /readyz on the agent, and its log.

  # One remote cluster is down, another rejects the token, and a third works.
  - interval: 15s
    input_series:
      - { series: 'roster_agent_remote_up{job="roster-agents", cluster="c", instance="h", datacenter="dc2"}', values: "0x80" }
      - { series: 'roster_agent_remote_rejected{job="roster-agents", cluster="c", instance="h", datacenter="dc3"}', values: "1x80" }
      - { series: 'roster_agent_remote_up{job="roster-agents", cluster="c", instance="h", datacenter="dc4"}', values: "1x80" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RosterAgentRemoteUnusable, exp_alerts: [] }
      - eval_time: 15m
        alertname: RosterAgentRemoteUnusable
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h, datacenter: dc2 }
            exp_annotations:
              summary: Roster agent h cannot use the datacenter dc2
              description: >-
                The agent's callers cannot fail over to that datacenter. The agent's log says whether the remote cluster
                does not respond or rejects the token. Check --remote, --remote-ca-file and --remote-token-file.
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h, datacenter: dc3 }
            exp_annotations:
              summary: Roster agent h cannot use the datacenter dc3
              description: >-
                The agent's callers cannot fail over to that datacenter. The agent's log says whether the remote cluster
                does not respond or rejects the token. Check --remote, --remote-ca-file and --remote-token-file.

  # Two nodes report the same limit at 80 %. Connections have an alert of their own, and a quota of 0 is not used.
  - interval: 15s
    input_series:
      - { series: 'roster_limit_used{job="roster", cluster="c", instance="a", limit="tokens"}', values: "15999x40 16000x40" }
      - { series: 'roster_limit_max{job="roster", cluster="c", instance="a", limit="tokens"}', values: "20000x81" }
      - { series: 'roster_limit_used{job="roster", cluster="c", instance="b", limit="tokens"}', values: "15999x40 16000x40" }
      - { series: 'roster_limit_max{job="roster", cluster="c", instance="b", limit="tokens"}', values: "20000x81" }
      - { series: 'roster_limit_used{job="roster", cluster="c", instance="a", limit="connections"}', values: "900x81" }
      - { series: 'roster_limit_max{job="roster", cluster="c", instance="a", limit="connections"}', values: "1000x81" }
      - { series: 'roster_limit_used{job="roster", cluster="c", instance="a", limit="token_watches"}', values: "0x81" }
      - { series: 'roster_limit_max{job="roster", cluster="c", instance="a", limit="token_watches"}', values: "0x81" }
    alert_rule_test:
      - { eval_time: 10m, alertname: RosterLimitNear, exp_alerts: [] }
      - eval_time: 18m
        alertname: RosterLimitNear
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, limit: tokens }
            exp_annotations:
              summary: Roster cluster c uses 80% of its limit tokens
              description: >-
                The alarm limit-near in `roster cluster show` names the node, token or app, and says what to do.
                docs/reference/limits.md explains each limit.

  # One limit of an agent reaches 80 %. Another is 0, and not used.
  - interval: 15s
    input_series:
      - { series: 'roster_agent_limit_used{job="roster-agents", cluster="c", instance="h", limit="cached_names"}', values: "7999x40 8000x40" }
      - { series: 'roster_agent_limit_max{job="roster-agents", cluster="c", instance="h", limit="cached_names"}', values: "10000x81" }
      - { series: 'roster_agent_limit_used{job="roster-agents", cluster="c", instance="h", limit="dns_records"}', values: "0x81" }
      - { series: 'roster_agent_limit_max{job="roster-agents", cluster="c", instance="h", limit="dns_records"}', values: "0x81" }
    alert_rule_test:
      - { eval_time: 10m, alertname: RosterAgentLimitNear, exp_alerts: [] }
      - eval_time: 18m
        alertname: RosterAgentLimitNear
        exp_alerts:
          - exp_labels: { severity: warning, job: roster-agents, cluster: c, instance: h, limit: cached_names }
            exp_annotations:
              summary: Roster agent h uses 80% of its limit cached_names
              description: >-
                A warning in the agent's log says what is counted and what to do. docs/reference/limits.md explains each limit.
