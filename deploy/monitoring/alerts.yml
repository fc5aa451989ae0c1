# Prometheus alert rules for Argosy; see deploy/docs/monitoring.md.
#
# Give each cluster its own scrape job, with a name that starts with "argosy". Every node reports the cluster-wide
# metrics, so their rules take the maximum by job and fire once per cluster. Those rules leave out isolated nodes,
# whose outdated state would keep an alert firing after its cause is gone.
groups:
  - name: argosy-availability
    rules:
      - alert: ArgosyClusterUnreachable
        expr: max by (job) (up{job=~"argosy.*"}) == 0 or absent(up{job=~"argosy.*"})
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape any node of {{ or $labels.job "Argosy" }}.
          description: Run `clusterctl status`. If the nodes are up, check the scrape job; its name must start with "argosy".
          runbook: deploy/docs/monitoring.md#scrape-the-nodes

      - alert: ArgosyNodeUnreachable
        expr: up{job=~"argosy.*"} == 0 and on (job) up == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          description: Read the node's log and start it. If it was removed from the cluster, remove it from the scrape job.
          runbook: deploy/docs/troubleshooting.md#a-node-does-not-start

      - alert: ArgosyNoQuorum
        expr: max by (job) (argosy_consensus_has_quorum) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} has no quorum.
          description: >-
            Pushes fail, and so do pulls at the linearizable read level. Start or reconnect a majority of the voters.
            If they are gone for good, use `clusterctl recover`.
          runbook: deploy/docs/recovery.md#recover-from-quorum-loss

      - alert: ArgosyNodeIsolated
        expr: argosy_consensus_has_quorum == 0 and on (job) argosy_consensus_has_quorum == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is cut off from the quorum.
          description: It rejects pushes, and any pulls that it serves can be stale. Check its log and its gRPC connectivity.
          runbook: deploy/docs/recovery.md#behaviour-without-a-quorum

      - alert: ArgosyMemberDown
        expr: |
          max by (job, node) (
            argosy_heal_node_state{state="down"} unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"}
          ) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} has marked node {{ $labels.node }} down.
          description: Its copies no longer count. Restart it, or join a new node. Without autopilot, use `clusterctl member replace`.
          runbook: deploy/docs/membership.md#replace-a-dead-node

      # An edge may be cut off from nodes that all others reach, so the most hopeful node counts.
      - alert: ArgosyRegionAtRisk
        expr: min by (job) (argosy_region_risks{kind="unexpected"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} would not survive the loss of a region.
          description: Run `clusterctl health`, which names each risk and its remedy.
          runbook: deploy/docs/regions.md#check-it

      - alert: ArgosyZoneAtRisk
        expr: min by (job) (argosy_zone_risks{kind="unexpected"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} would not survive the loss of a zone.
          description: Run `clusterctl health`, which names each risk and its remedy.
          runbook: deploy/docs/zones.md#check-it

      - alert: ArgosyFrequentElections
        expr: max by (job) (changes(argosy_consensus_term[15m])) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} changed its Raft term {{ $value }} times in 15 minutes.
          description: Check the voters' fsync latency and network. On slow links, raise the election timeouts.
          runbook: deploy/docs/configuration.md#raft

      # Compares with an older commit index, because nodes are scraped at different times.
      - alert: ArgosyNodeLagging
        expr: |
          argosy_consensus_applied_index < on (job) group_left max by (job) (
            argosy_consensus_committed_index offset 5m unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"}
          )
          and argosy_consensus_has_quorum == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is more than 5 minutes behind the cluster.
          description: Watch its lag in `clusterctl status`. If that does not shrink, check its disk and its link to the leader.
          runbook: deploy/docs/monitoring.md#check-the-cluster

      # The threshold is the one at which `clusterctl health` starts to warn.
      - alert: ArgosyClockSkew
        expr: abs(argosy_clock_skew_seconds) >= 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The clock of {{ $labels.instance }} differs from the leader's by {{ $value | humanizeDuration }}.
          description: Check NTP on this node and on the leader. At a difference of minutes, nodes reject each other's bearer tokens.
          runbook: deploy/docs/monitoring.md#health-checks

      # Only the leader exports the metric, so last_over_time bridges the gap until a new leader has its first result.
      # The listed alerts each report a problem of the health check. Alerts that also fire for a mere warning are not
      # listed, because they could hide a problem for weeks. The 7 minutes let an alert that waits for 5 minutes fire first.
      - alert: ArgosyUnhealthy
        expr: |
          max by (job) (last_over_time(argosy_health_problems[3m])) > 0
          unless on (job) (
            ALERTS{alertstate="firing", alertname=~"Argosy(NoQuorum|NodeUnreachable|NodeIsolated|MemberDown|NodeSick)"}
            or ALERTS{alertstate="firing", alertname=~"Argosy(Blobs(Lost|Unavailable|Unrecoverable)|ManifestsDamaged)"}
            or ALERTS{alertstate="firing", alertname=~"Argosy(StorageUnhealthy|HighErrorRate|JobFailing|BackupOld)"}
          )
        for: 7m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} fails its health check.
          description: Run `clusterctl health`, which names each problem and its cause.
          runbook: deploy/docs/monitoring.md#health-checks

  - name: argosy-requests
    rules:
      # Leaves out probes: /readyz returns 503 by design, and successful probes would hide errors on a quiet node.
      - alert: ArgosyHighErrorRate
        expr: |
          sum by (job, instance) (rate(argosy_http_requests_total{operation!="probe", status=~"5.."}[5m]))
            / sum by (job, instance) (rate(argosy_http_requests_total{operation!="probe"}[5m]))
            > 0.05
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests with 5xx.
          description: Find the operation and the error code in argosy_http_errors_total, then the cause in the node's log.
          runbook: deploy/docs/troubleshooting.md#requests-fail

      # Blob transfers are left out: their duration depends on the blob's size and the client's link.
      - alert: ArgosySlowManifestReads
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(argosy_http_request_duration_seconds_bucket{operation=~"manifest_get|manifest_head"}[5m])
          )) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The 99th percentile of manifest reads on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          description: Check the node's CPU and its round-trip time to the leader. A weaker read level saves the round trip.
          runbook: deploy/docs/http.md#read-levels

      - alert: ArgosySlowCommits
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(argosy_consensus_commit_duration_seconds_bucket[5m])
          )) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The 99th percentile of commits through {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          description: Check the voters' log fsync latency, and the round-trip times between this node, the leader and the voters.
          runbook: deploy/docs/metrics.md#consensus

      - alert: ArgosyBoundedReadsNotLocal
        expr: |
          rate(argosy_registry_reads_asked{level="bounded"}[15m]) / rate(argosy_registry_reads{level="bounded"}[15m]) > 0.9
        for: 30m
        labels:
          severity: info
        annotations:
          summary: Node {{ $labels.instance }} needs the leader for {{ $value | humanizePercentage }} of its bounded reads.
          description: Raise registry.bounded_ms or registry.bounded_entries.
          runbook: deploy/docs/http.md#read-levels

      # A full cache evicts about one blob per miss, which is a problem only if most reads miss.
      - alert: ArgosyEdgeCacheThrashing
        expr: |
          rate(argosy_cache_evictions[30m]) > 0.9 * rate(argosy_cache_misses[30m])
          and rate(argosy_cache_misses[30m]) > rate(argosy_cache_hits[30m])
        for: 1h
        labels:
          severity: info
        annotations:
          summary: The cache of edge {{ $labels.instance }} is full and most reads miss it.
          description: Raise storage.cache_max_bytes, or narrow edge.prefetch.
          runbook: deploy/docs/edges.md#how-an-edge-behaves

  - name: argosy-data
    rules:
      - alert: ArgosyBlobsLost
        expr: max by (job) (argosy_heal_lost_blobs unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} has no copy of {{ $value }} blobs.
          description: >-
            `clusterctl repair status` lists the broken images. Salvage a data directory, fill the blobs in from a
            backup, or push the images again.
          runbook: deploy/docs/recovery.md#lost-blobs

      - alert: ArgosyBlobsUnavailable
        expr: max by (job) (argosy_heal_unavailable_blobs unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} has {{ $value }} blobs only on nodes that are down.
          description: "`clusterctl repair status` lists the broken images. Start those nodes, or salvage their data directories."
          runbook: deploy/docs/recovery.md#lost-blobs

      - alert: ArgosyBlobsUnrecoverable
        expr: argosy_scrub_unrecoverable_blobs > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The last copy of {{ $value }} blobs, on {{ $labels.instance }}, is corrupt.
          description: "`clusterctl repair status` lists the broken images. Fill the blobs in from a backup, or push the images again."
          runbook: deploy/docs/recovery.md#lost-blobs

      - alert: ArgosyManifestsDamaged
        expr: argosy_scrub_damaged_manifests > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The metadata of {{ $labels.instance }} has {{ $value }} corrupt manifests.
          description: Check the disk and replace the node.
          runbook: deploy/docs/recovery.md#replace-a-node-in-place

      - alert: ArgosyCopiesMissing
        expr: max by (job) (argosy_heal_missing_copies unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"}) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} lacks {{ $value }} blob copies.
          description: Check the progress in `clusterctl repair status`. Repair needs enough holders that are up and have free space.
          runbook: deploy/docs/recovery.md#repair-and-scrub

      - alert: ArgosyCopiesDamaged
        expr: increase(argosy_heal_copies_damaged[1h]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} found corrupt or missing blob files in the last hour.
          description: Repair replaces them from other nodes. Check the disk, and run `clusterctl scrub start` to find any others.
          runbook: deploy/docs/recovery.md#repair-and-scrub

      - alert: ArgosyGarbageCollectionPaused
        expr: max by (job) (argosy_gc_paused unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"}) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Garbage collection is paused in cluster {{ $labels.job }}.
          description: >-
            `clusterctl gc status` shows the reason. If an operator paused it, run `clusterctl gc resume`. If it paused
            itself, leave it paused and report the bug.
          runbook: deploy/docs/garbage-collection.md#if-collection-pauses-itself

  - name: argosy-resources
    rules:
      - alert: ArgosyDiskSpaceLow
        expr: argosy_storage_disk_room_ratio < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left for pushes.
          description: Run `clusterctl usage`, and delete images, grow the disk or add a node.
          runbook: deploy/docs/troubleshooting.md#free-a-full-disk

      - alert: ArgosyDiskFillingUp
        expr: predict_linear(argosy_storage_disk_room_ratio[1h], 6 * 3600) < 0 and argosy_storage_disk_room_ratio < 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: At the rate of the last hour, a disk of {{ $labels.instance }} is full within six hours.
          description: Run `clusterctl usage` to see which repository grows.
          runbook: deploy/docs/troubleshooting.md#free-a-full-disk

      - alert: ArgosyStorageUnhealthy
        expr: argosy_storage_health{health!="healthy"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The blob directory of {{ $labels.instance }} is in the state "{{ $labels.health }}".
          description: The node rejects uploads. Free space or fix the disk; after I/O errors, also restart the node.
          runbook: deploy/docs/troubleshooting.md#disk-failures

      # Blob syncs are left out: their duration depends on the blob's size.
      - alert: ArgosySlowFsync
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(argosy_storage_fsync_duration_seconds_bucket{target="log"}[5m])
          )) > 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The 99th percentile of Raft log syncs on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          description: Slow syncs delay commits. Check the disk for errors and for other load.
          runbook: deploy/docs/troubleshooting.md#disk-failures

      - alert: ArgosyNodeSick
        expr: argosy_node_obstacle{cause=~".*-stalled|bucket-failing|.*-limit"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The node {{ $labels.instance }} is running, but cannot do its work ({{ $labels.cause }}).
          description: Run `clusterctl health` for the details. Other nodes take over the work if they can.
          runbook: deploy/docs/monitoring.md#sick-nodes

      - alert: ArgosyFileDescriptorsLow
        expr: process_open_fds{job=~"argosy.*"} / process_max_fds > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.
          description: Raise the process's limit (LimitNOFILE under systemd), or lower the connection limit.
          runbook: deploy/docs/configuration.md#limits

      # The hour leaves time for a rolling restart.
      - alert: ArgosySettingDiffers
        expr: |
          max by (job, key, scope) (argosy_setting_checksum)
            != min by (job, key, scope) (argosy_setting_checksum)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The nodes disagree on the setting {{ $labels.key }}.
          description: Run `clusterctl health` to see each node's value. Then correct the files, and restart those nodes.
          runbook: deploy/docs/configuration.md#settings-that-should-agree

      - alert: ArgosyClusterSettingOverridden
        expr: argosy_settings_differing > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The configuration of {{ $labels.instance }} differs from the cluster's settings.
          description: Run `clusterctl config list` to see the values. Then correct that node's file, or the cluster's value.
          runbook: deploy/docs/settings.md#which-value-applies

      - alert: ArgosyNodeCertificateExpiring
        expr: argosy_trust_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The gRPC certificate of {{ $labels.instance }} has less than 30 days left.
          description: Replace grpc.certificate_file and grpc.key_file. Other nodes reject an expired certificate.
          runbook: deploy/docs/certificates.md#use-an-external-ca

      # Also fires while ACME has delivered no certificate, because the metric is then 0.
      - alert: ArgosyTLSCertificateExpiring
        expr: argosy_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The HTTPS certificate of {{ $labels.instance }} is missing or has less than 14 days left.
          description: Replace tls.certificate_file and tls.key_file. With ACME, look for "failed to order a certificate" in the leader's log.
          runbook: deploy/docs/tls.md#replace-a-certificate

      - alert: ArgosyTokenExpiring
        expr: max by (job) (argosy_tokens_expiring unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A token that is in use in cluster {{ $labels.job }} has less than 14 days left.
          description: "`clusterctl health` names it. Give its user a new token, and revoke the old one."
          runbook: deploy/docs/access.md#add-robots-and-tokens

  - name: argosy-quotas
    rules:
      - alert: ArgosyQuotaNearlyFull
        expr: max by (job) (argosy_quotas_nearly_full unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A quota of cluster {{ $labels.job }} is at least 90% full.
          description: Run `clusterctl quota list` to see which one. Its owners can delete images, or you can raise the limit.
          runbook: deploy/docs/policies.md#quota-warnings

  - name: argosy-webhooks
    rules:
      - alert: ArgosyWebhookFailing
        expr: |
          max by (job, webhook) (
            argosy_webhook_consecutive_failures unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"}
          ) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Deliveries to webhook {{ $labels.webhook }} of cluster {{ $labels.job }} are failing.
          description: Run `clusterctl webhook list`, and fix the receiver. Beyond --max-backlog, the oldest events are dropped.
          runbook: deploy/docs/events.md

      - alert: ArgosyWebhookEventsDropped
        expr: max by (job, webhook) (increase(argosy_webhook_dropped_events_total[1h])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} dropped events for webhook {{ $labels.webhook }} in the last hour.
          description: The receiver will not get them. Fix it, then resynchronise it from the registry's tag lists.
          runbook: deploy/docs/events.md

  - name: argosy-jobs
    rules:
      - alert: ArgosyBackupOld
        expr: >-
          time() - max by (job) (argosy_backup_last_good_timestamp_seconds)
          > 1.5 * max by (job) (argosy_backup_interval_seconds unless on (job, instance) ALERTS{alertname="ArgosyNodeIsolated"})
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} has no recent backup that is complete.
          description: Run `clusterctl backup schedule status`.
          runbook: deploy/docs/backup.md#schedule-backups

      # Webhooks have an alert of their own.
      - alert: ArgosyJobFailing
        expr: max by (job, name) (argosy_job_failing{name!~"webhook:.*"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The background job {{ $labels.name }} of cluster {{ $labels.job }} is failing.
          description: Run `clusterctl job list` for its last error.
          runbook: deploy/docs/monitoring.md#background-jobs

      # A node lists the job upstream:NAME until its next successful fetch, which may never come if no client pulls. The
      # rule therefore also requires recent failures.
      - alert: ArgosyUpstreamFailing
        expr: |
          sum by (job, name) (
            changes(argosy_job_consecutive_failures{name=~"upstream:.*"}[10m]) and argosy_job_consecutive_failures
          ) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} fails to fetch from {{ $labels.name }}.
          description: Cached tags may be stale, and pulls of other images fail. Run `clusterctl job list` for the last error.
          runbook: deploy/docs/upstreams.md#freshness-and-outages
