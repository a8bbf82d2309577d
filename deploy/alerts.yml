# Alert rules for Prometheus. `critical` alerts need attention immediately, `warning` alerts within a day.
# docs/operating/metrics.md explains the metrics, deploy/alerts.test.yml tests the rules. All nodes of a cluster must have the same
# `cluster` and `job` labels.

groups:
  - name: roster
    rules:
      - alert: RosterNoLeader
        # None of the responding nodes has a leader, or no node responds at all.
        expr: >-
          max by (cluster, job) (roster_raft_has_leader) == 0
          or max by (cluster, job) (up{job="roster"}) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Roster cluster {{ $labels.cluster }} has no leader"
          description: >-
            All writes, heartbeats and consistent reads fail, and no instance is evicted, until a majority of the nodes
            can reach each other. Check that the nodes are running and that their peer ports are reachable. `roster
            diagnose` queries all nodes and reports what is wrong.

      - alert: RosterNodeDown
        expr: up{job="roster"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Roster node {{ $labels.instance }} of cluster {{ $labels.cluster }} does not respond"
          description: >-
            A cluster of three nodes tolerates one failed node; if another one fails, it has no leader and accepts no writes.
            Check that the process is running and that Prometheus can reach it, then read its log.

      - alert: RosterVoterSilent
        # A node that was removed by scaling down is no longer a scrape target, so RosterNodeDown does not fire for it.
        expr: max by (cluster, job) (roster_raft_voters_silent) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} voting nodes of Roster cluster {{ $labels.cluster }} do not respond"
          description: >-
            They still count towards the majority. `roster cluster show` lists them. Restart them, or remove any that
            are permanently gone with `roster node remove`.

      - alert: RosterLinkFailing
        expr: max by (cluster, job, alarm) (roster_raft_link_alarms) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Roster cluster {{ $labels.cluster }} has the alarm {{ $labels.alarm }}"
          description: >-
            A node is running, but does not work properly with the leader. `roster cluster show` names the node and says
            what to check.

      - alert: RosterLeaderResigned
        expr: roster_raft_resigned > 0
        labels: { severity: warning }
        annotations:
          summary: "Roster node {{ $labels.instance }} has resigned as the leader because of its links"
          description: >-
            `roster cluster show` says which links failed. Check the node's firewall and MTU, then clear the alarm with
            `roster node resume`.

      - alert: RosterDiskHealed
        expr: roster_disk_healed > 0
        labels: { severity: warning }
        annotations:
          summary: "Roster node {{ $labels.instance }} has recovered from a damaged or outdated disk"
          description: >-
            Nothing is lost, but the disk may be failing. `roster cluster show` says what was wrong. Check the disk,
            then delete the set-aside directory in the data directory.

      - alert: RosterClockSkew
        # The alarm clock-skew begins at 1 s. The metric includes an error of up to half a second from round trips.
        expr: max by (cluster, job, node) (abs(roster_clock_skew_seconds)) > 2
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The clock of Roster node {{ $labels.node }} of cluster {{ $labels.cluster }} differs from the others by {{ $value | humanizeDuration }}"
          description: >-
            A node whose clock is ahead rejects tokens and certificates before they expire, and a leader with a wrong clock
            gives wrong dates to events and new tokens. Synchronize the clocks of all nodes with NTP.

      - alert: RosterNotReady
        expr: roster_ready == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Roster node {{ $labels.instance }} of cluster {{ $labels.cluster }} is running but not ready"
          description: >-
            GET /readyz?verbose on the node lists the failed checks with their reasons. A node that is still loading its
            state becomes ready without intervention.

      - alert: RosterLeaderChanges
        expr: max by (cluster, job) (increase(roster_raft_leader_changes_total[15m])) > 3
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Roster cluster {{ $labels.cluster }} changed its leader more than 3 times in 15 minutes"
          description: >-
            Writes fail during each election. Each new leader gives all sessions a full TTL, so dead instances are
            detected late. Check the nodes for slow disks, CPU starvation, and packet loss between them.

      - alert: RosterFollowerLags
        expr: max by (cluster, job, node) (roster_raft_follower_lag_entries) > 10000
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Roster node {{ $labels.node }} of cluster {{ $labels.cluster }} is {{ $value }} log entries behind the leader"
          description: >-
            If another node fails before this one has caught up, writes have to wait for it. Check that the node is running, and
            look for a slow disk or network.

      - alert: RosterLogSyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, instance, le)
          (rate(roster_raft_log_write_duration_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Writes to the Raft log of Roster node {{ $labels.instance }} take {{ $value | humanizeDuration }} (99th percentile)"
          description: >-
            Every write to the cluster waits for the disks of a majority of the nodes. Move the data directory to a faster disk, or
            to one that no other process uses.

      - alert: RosterSelfPreservation
        expr: max by (cluster, job, scope) (roster_self_preservation_active) > 0
        labels: { severity: critical }
        annotations:
          summary: "Many instances of Roster cluster {{ $labels.cluster }} expired at the same time; evictions are slowed down (scope {{ $labels.scope }}: {{ $value }})"
          description: >-
            The cause may be a network failure rather than dead instances, so they stay registered as suspect and are evicted
            gradually. `roster cluster evictions` shows the affected apps and nodes. If the instances are really gone,
            evict them at the normal rate with `roster cluster evictions allow --app APP`. If the network is at fault, keep
            them until it is repaired with `roster cluster evictions suspend --expires 2h`.

      - alert: RosterAppsUnavailable
        # An app with a single instance is unavailable whenever that restarts, so this alert waits for a minute.
        expr: max by (cluster, job) (roster_apps_unavailable) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "At least {{ $value }} apps of Roster cluster {{ $labels.cluster }} have subscribers, but no healthy instance"
          description: >-
            `roster cluster show` names the apps, and `roster instance list APP` shows the states of their instances.

      - alert: RosterShardsUnassigned
        # Shards are also unassigned for a moment after the loss of a worker, so this alert waits for a minute.
        expr: max by (cluster, job) (roster_shards{state="unassigned"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No worker holds {{ $value }} shards of Roster cluster {{ $labels.cluster }}"
          description: >-
            No worker of their set is in service or has room, or they are quarantined. `roster cluster show` names the set,
            and says what to do.

      - alert: RosterShardsTroubled
        # A shard leaves its quarantine for each retry, so this alert looks back.
        expr: max by (cluster, job, state) (max_over_time(roster_troubled_shards[2m])) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} shards of Roster cluster {{ $labels.cluster }} are {{ $labels.state }}"
          description: >-
            `roster cluster show` names their set, and `roster shards list SET --state {{ $labels.state }}` shows the cause.

      - alert: RosterShardWorkersFailing
        expr: max by (cluster, job) (roster_failing_shard_workers) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} workers of Roster cluster {{ $labels.cluster }} cannot run their shards"
          description: >-
            The other workers have their shards. `roster cluster show` names the set, and `roster shards workers SET` shows the errors.

      - alert: RosterShardsSuspect
        expr: max by (cluster, job) (roster_suspect_shards) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Suspect workers hold {{ $value }} shards of Roster cluster {{ $labels.cluster }}; they are not being processed"
          description: >-
            Their holders send no heartbeats, but self-preservation or an operator's override delays their eviction.
            `roster shards sets` shows which set that is and the app of its workers. If they are really gone, run
            `roster cluster evictions allow --app APP`, and others take over their shards.

      - alert: RosterEvictionsLate
        # Self-preservation delays evictions on purpose, so this alert does not fire while it is active.
        expr: >-
          histogram_quantile(0.99, sum by (cluster, job, le)
          (rate(roster_eviction_delay_seconds_bucket[5m]))) > 10
          unless on (cluster, job) max by (cluster, job) (roster_evictions_suspended) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Roster cluster {{ $labels.cluster }} evicts expired instances {{ $value | humanizeDuration }} after their TTL ended"
          description: >-
            Clients still see dead instances during this time. Either instances expire faster than the eviction limit of
            10,000 per second, or the leader is overloaded: check its CPU and disk.

      - alert: RosterHeartbeatsRejected
        expr: sum by (cluster, job) (rate(roster_heartbeat_requests_rejected_total[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Roster cluster {{ $labels.cluster }} rejects {{ $value | humanize }} heartbeat requests per second"
          description: >-
            Instances whose heartbeats are rejected for a whole TTL are evicted. The nodes log the reasons as "request failed".
            Check whether the leader is overloaded.

      - alert: RosterIdsShared
        expr: max by (cluster, job) (roster_shared_ids) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ids of Roster cluster {{ $labels.cluster }} are each shared by several Sentinel transports"
          description: >-
            Transports on several machines send the same address, as behind Docker's NAT, so only one of them is
            registered. `roster cluster show` lists them. Give each its own address with
            csp.sentinel.heartbeat.client.ip.

      - alert: RosterSentinelHeartbeatsRejected
        expr: sum by (cluster, job, reason) (rate(roster_sentinel_heartbeats_rejected_total[5m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Roster cluster {{ $labels.cluster }} rejects heartbeats of Sentinel transports: {{ $labels.reason }}"
          description: >-
            These machines are missing from the dashboards, and their own logs show no error. The nodes log each machine
            and how to fix it, once per hour.

      - alert: RosterTooManyHeartbeats
        expr: max by (cluster, job) (roster_too_many_heartbeats) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Roster cluster {{ $labels.cluster }} receives too many heartbeats"
          description: >-
            The nodes may be overloaded soon. Run an agent on each host, put the instances of a process on one session, or
            use longer TTLs. If the nodes have CPU to spare, raise --max-heartbeats-per-second.

      - alert: RosterReadOnly
        # There is a leader, but no node would accept a write.
        expr: >-
          max by (cluster, job) (roster_ready) == 0
          and max by (cluster, job) (roster_raft_has_leader) == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Roster cluster {{ $labels.cluster }} accepts no writes"
          description: >-
            No node is ready, although there is a leader, probably because the disks of a majority of the nodes are
            nearly full. `roster cluster show` lists the full disks, and GET /readyz?verbose the failed checks of a
            node. Free some space on the disks; the cluster then resumes writes automatically.

      - alert: RosterDiskReadOnly
        expr: roster_disk_writable == 0
        labels: { severity: critical }
        annotations:
          summary: "Roster node {{ $labels.instance }} accepts no writes because its disk is nearly full"
          description: >-
            Free space on the file system of its data directory, but delete nothing in the directory itself. The node
            resumes writes automatically once the free space exceeds --disk-reserve-mib by a tenth.

      - alert: RosterDiskFillsUp
        expr: roster_disk_free_bytes < 3 * roster_disk_reserve_bytes and roster_disk_writable == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Only {{ $value | humanize1024 }}B are free on the disk of Roster node {{ $labels.instance }}"
          description: >-
            The node accepts no writes once less than --disk-reserve-mib is free. Free space or enlarge the disk. The history
            of changes can be limited with --history-mib.

      - alert: RosterStateMismatch
        # Nodes that have applied the same log entries must have the same state.
        expr: >-
          max by (cluster, job) (roster_state_hash) != min by (cluster, job) (roster_state_hash)
          and max by (cluster, job) (roster_state_hash_index) == min by (cluster, job) (roster_state_hash_index)
        labels: { severity: critical }
        annotations:
          summary: "Nodes of Roster cluster {{ $labels.cluster }} have different states"
          description: >-
            At least one node has corrupt data, because of a bug in Roster or faulty memory. Compare `state_hashes` in
            GET /v1/node on all nodes to find the one that differs. Stop it, keep its data directory for the bug report,
            and start it with an empty data directory and --replace-disk.

      - alert: RosterWatchersClosed
        expr: sum by (cluster, job, instance) (rate(roster_watchers_closed_total[10m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Roster node {{ $labels.instance }} closes watchers that cannot keep up"
          description: >-
            These clients read too slowly, or resume from changes that are no longer retained, and may have to list
            everything again. Check the clients. To retain more changes, raise --watch-cache-mib and --history-mib.

      - alert: RosterHistoryOff
        # Nodes with --history-mib 0 have the history disabled on purpose, so they raise no alert.
        expr: roster_history_open == 0 unless roster_history_enabled == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Roster node {{ $labels.instance }} is not recording history because of an error"
          description: >-
            Watchers that were disconnected for a long time cannot resume on this node and have to list everything
            again. Search the node's log for "history" to find the error, correct it, and restart the node.

      - alert: RosterMemoryHigh
        # Set the threshold to about three quarters of the memory that a node may use.
        expr: process_resident_memory_bytes{job="roster"} > 750e6
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Roster node {{ $labels.instance }} uses {{ $value | humanize1024 }}B of memory"
          description: >-
            About 1,200 bytes per registered instance are normal, in addition to the memory of an empty node. If the number of
            instances explains the usage, give the node more memory and raise the threshold of this alert.

      - alert: RosterConnectionsNearLimit
        expr: >-
          roster_http_connections > 0.8 * roster_http_connections_max
          or process_open_fds{job="roster"} > 0.8 * process_max_fds{job="roster"}
          or roster_watchers > 0.8 * roster_watchers_max
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Roster node {{ $labels.instance }} has {{ $value }} connections, open files or watchers, over 80 % of the limit"
          description: >-
            Clients are rejected once the limit is reached. Raise --max-connections, --max-watchers or the limit of open files
            (ulimit -n), or distribute the clients over all nodes.

      - alert: RosterLimitNear
        # RosterConnectionsNearLimit already reports connections and watches. A limit of 0 that is not used gives NaN,
        # which does not match.
        expr: >-
          max by (cluster, limit) (roster_limit_used{limit!~"connections|watches"} / roster_limit_max) >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Roster cluster {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its limit {{ $labels.limit }}"
          description: >-
            The alarm limit-near in `roster cluster show` names the node, token or app, and says what to do.
            docs/reference/limits.md explains each limit.

      - alert: RosterCertificateExpires
        expr: >-
          roster_certificate_expires_timestamp_seconds - time() and roster_certificate_alarm_timestamp_seconds <= time()
        labels: { severity: warning }
        annotations:
          summary: "A certificate of Roster node {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            Once it has expired, clients and other nodes refuse to connect to this node. Replace the files in its
            --certs directory; the node reloads them without a restart. `roster cert show` says who signed them and when
            each one expires.

      - alert: RosterTokenExpires
        expr: max by (cluster, job) (roster_tokens_expiring) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} tokens of Roster cluster {{ $labels.cluster }} expire soon or have just expired"
          description: >-
            When a token expires, its clients lose their instances and locks. `roster token list` shows the affected
            tokens. Rotate the ones that are in use, and revoke the others.

      - alert: RosterBackupOld
        # There is no alert before the first backup, because the metric has no value until then. A restarted node
        # forgets the time of its last backup, so the rule looks back over the last 7 days.
        expr: >-
          time() - max by (cluster, job) (max_over_time(roster_backup_served_timestamp_seconds[7d])) > 26 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The last backup of Roster cluster {{ $labels.cluster }} is {{ $value | humanizeDuration }} old"
          description: >-
            If the disks of all nodes are lost, everything since that backup is lost. Look at the job that runs `roster
            backup`: with systemd, `journalctl -u roster-backup`. A full disk or a revoked token may have made it fail.

      - alert: RosterAppInstancesLow
        # An example: replace the app and the number. Apps have this metric after `roster app put pay --metrics`.
        expr: max by (cluster, job, app) (roster_app_instances{app="pay", state="up"}) < 3
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "App {{ $labels.app }} has {{ $value }} instances that are up, fewer than 3"
          description: >-
            `roster events --app {{ $labels.app }} --kind instance` shows which instances left, when and why.

  # The agents must have the `cluster` label of their nodes.
  - name: roster-agents
    rules:
      - alert: RosterAgentDown
        expr: up{job="roster-agents"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Roster agent {{ $labels.instance }} of cluster {{ $labels.cluster }} does not respond"
          description: >-
            If the agent has exited, the services of its host were evicted, and DNS queries on that host fail. `roster
            host list` shows whether the cluster still hears from it. Check that the host and the agent are running,
            then read the agent's log.

      - alert: RosterAgentNotReady
        # Without a leader no agent is ready. RosterNoLeader already reports that, once for the whole cluster.
        expr: >-
          roster_agent_ready == 0
          unless on (cluster) max by (cluster) (roster_raft_has_leader or up{job="roster"} * 0) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Roster agent {{ $labels.instance }} of cluster {{ $labels.cluster }} is not ready"
          description: >-
            The services of its host may be missing from the cluster, and its responses may be stale. GET /readyz on the
            agent gives the reason. Check its --endpoint, its token and the network.

      - alert: RosterAgentTokenRejected
        expr: roster_agent_token_rejected == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.cluster }} rejects the token of Roster agent {{ $labels.instance }}"
          description: >-
            The agent serves its last known data, and its services will be evicted. Give it a valid token.

      - alert: RosterAgentServicesRejected
        expr: roster_agent_services_rejected > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.cluster }} rejects {{ $value }} services of Roster agent {{ $labels.instance }}"
          description: >-
            They are not registered, or their records are stale. The agent's log names each one with the reason, such as
            a missing grant or a quota. The agent keeps retrying.

      - alert: RosterAgentServicesReplaced
        # During a deployment, the old process is briefly in the replaced state before it exits.
        expr: roster_agent_services_replaced > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Other processes have taken over the ids of {{ $value }} services of Roster agent {{ $labels.instance }}"
          description: >-
            Callers cannot find these services. Two machines have the same name, or two processes on one machine run the
            same service. The agent's log names the ids. Stop one of the two, or give each its own id or --hostname.

      - alert: RosterLogLinesDropped
        expr: increase(roster_agent_log_lines_dropped_total[10m]) > 0 or increase(roster_log_lines_dropped_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Roster at {{ $labels.instance }} drops log lines"
          description: >-
            The node or agent keeps working, but its standard error does not accept all lines. Check the process or disk
            that receives the log, such as the journal.

      - alert: RosterAgentCannotWrite
        expr: roster_agent_files_unwritten > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Roster agent {{ $labels.instance }} cannot write to its data directory"
          description: >-
            The agent works from memory, and would lose its latest registrations in a restart. Its log names the files
            and the cause. Free space in its data directory, or repair the disk.

      - alert: RosterAgentServicesOrphaned
        expr: roster_agent_services_orphaned > 0
        labels: { severity: warning }
        annotations:
          summary: "Roster agent {{ $labels.instance }} has lost the definitions of {{ $value }} services"
          description: >-
            The agent has started with a damaged or outdated file. The lost services are no longer checked, and are removed
            5 minutes after its start. Its log names them. Register these services again, and check the disk.

      - alert: RosterAgentDnsFails
        expr: >-
          sum without (code) (rate(roster_agent_dns_responses_total{code="SERVFAIL"}[5m]))
          / sum without (code) (rate(roster_agent_dns_responses_total[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Roster agent {{ $labels.instance }} responds to {{ $value | humanizePercentage }} of its DNS queries with SERVFAIL"
          description: >-
            The agent receives queries for apps that it has not cached and cannot fetch: no node responds, its token may
            not read them, or a client queries too many names. See GET /readyz on the agent, and its log.

      - alert: RosterAgentLimitNear
        # An unused limit may be 0, as dns_records is without queries over TCP. That gives NaN, which does not match.
        expr: roster_agent_limit_used / roster_agent_limit_max >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Roster agent {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its limit {{ $labels.limit }}"
          description: >-
            A warning in the agent's log says what is counted and what to do. docs/reference/limits.md explains each limit.

      - alert: RosterAgentRemoteUnusable
        expr: roster_agent_remote_up == 0 or roster_agent_remote_rejected == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Roster agent {{ $labels.instance }} cannot use the datacenter {{ $labels.datacenter }}"
          description: >-
            The agent's callers cannot fail over to that datacenter. The agent's log says whether the remote cluster
            does not respond or rejects the token. Check --remote, --remote-ca-file and --remote-token-file.
