# Run with `promtool test rules alerts_test.yml`.
#
# Each check lists all alerts that fire at that time, so it also fails on an unexpected one. A check without exp_samples
# expects no alert. Every alert has such a check after its cause is gone.
rule_files:
  - alerts.yml
evaluation_interval: 1m
tests:
  - name: a healthy cluster
    interval: 1m
    input_series:
      - &up {series: 'up{job="argosy", instance="a"}', values: 1x180}
      - {series: 'up{job="other", instance="x"}', values: 0x120}
      - {series: 'process_open_fds{job="other", instance="x"}', values: 1000x120}
      - {series: 'process_max_fds{job="other", instance="x"}', values: 1024x120}
      - {series: 'argosy_consensus_has_quorum{job="argosy", instance="a"}', values: 1x120}
      - {series: 'argosy_consensus_term{job="argosy", instance="a"}', values: 1x30 2x90}
      - {series: 'argosy_consensus_committed_index{job="argosy", instance="a"}', values: 5000+1000x120}
      - {series: 'argosy_consensus_applied_index{job="argosy", instance="a"}', values: 4500+1000x120}
      - {series: 'argosy_heal_node_state{job="argosy", instance="a", node="1", state="up"}', values: 1x120}
      - {series: 'argosy_heal_node_state{job="argosy", instance="a", node="1", state="down"}', values: 0x120}
      - {series: 'argosy_http_requests_total{job="argosy", instance="a", operation="manifest_get", status="200"}', values: 0+100x120}
      - {series: 'argosy_http_requests_total{job="argosy", instance="a", operation="blob_head", status="404"}', values: 0+100x120}
      - {series: 'argosy_http_requests_total{job="argosy", instance="a", operation="manifest_get", status="503"}', values: 0+1x120}
      - {series: 'argosy_http_requests_total{job="argosy", instance="a", operation="probe", status="503"}', values: 0+100x120}
      - {series: 'argosy_http_request_duration_seconds_bucket{job="argosy", instance="a", operation="manifest_get", le="0.25"}', values: 0+100x120}
      - {series: 'argosy_http_request_duration_seconds_bucket{job="argosy", instance="a", operation="manifest_get", le="5"}', values: 0+100x120}
      - {series: 'argosy_http_request_duration_seconds_bucket{job="argosy", instance="a", operation="manifest_get", le="+Inf"}', values: 0+100x120}
      - {series: 'argosy_http_request_duration_seconds_bucket{job="argosy", instance="a", operation="blob_get", le="0.25"}', values: 0+0x120}
      - {series: 'argosy_http_request_duration_seconds_bucket{job="argosy", instance="a", operation="blob_get", le="5"}', values: 0+100x120}
      - {series: 'argosy_http_request_duration_seconds_bucket{job="argosy", instance="a", operation="blob_get", le="+Inf"}', values: 0+100x120}
      - {series: 'argosy_consensus_commit_duration_seconds_bucket{job="argosy", instance="a", le="0.25"}', values: 0+100x120}
      - {series: 'argosy_consensus_commit_duration_seconds_bucket{job="argosy", instance="a", le="5"}', values: 0+100x120}
      - {series: 'argosy_consensus_commit_duration_seconds_bucket{job="argosy", instance="a", le="+Inf"}', values: 0+100x120}
      - {series: 'argosy_storage_fsync_duration_seconds_bucket{job="argosy", instance="a", target="log", le="0.25"}', values: 0+100x120}
      - {series: 'argosy_storage_fsync_duration_seconds_bucket{job="argosy", instance="a", target="log", le="5"}', values: 0+100x120}
      - {series: 'argosy_storage_fsync_duration_seconds_bucket{job="argosy", instance="a", target="log", le="+Inf"}', values: 0+100x120}
      - {series: 'argosy_storage_fsync_duration_seconds_bucket{job="argosy", instance="a", target="blob", le="0.25"}', values: 0+0x120}
      - {series: 'argosy_storage_fsync_duration_seconds_bucket{job="argosy", instance="a", target="blob", le="5"}', values: 0+100x120}
      - {series: 'argosy_storage_fsync_duration_seconds_bucket{job="argosy", instance="a", target="blob", le="+Inf"}', values: 0+100x120}
      - {series: 'argosy_registry_reads{job="argosy", instance="a", level="bounded"}', values: 0+100x120}
      - {series: 'argosy_registry_reads_asked{job="argosy", instance="a", level="bounded"}', values: 0+10x120}
      - {series: 'argosy_cache_hits{job="argosy", instance="a"}', values: 0+100x120}
      - {series: 'argosy_cache_misses{job="argosy", instance="a"}', values: 0+10x120}
      - {series: 'argosy_cache_evictions{job="argosy", instance="a"}', values: 0+10x120}
      - {series: 'argosy_heal_lost_blobs{job="argosy", instance="a"}', values: 0x120}
      - {series: 'argosy_heal_unavailable_blobs{job="argosy", instance="a"}', values: 0x120}
      - {series: 'argosy_scrub_unrecoverable_blobs{job="argosy", instance="a"}', values: 0x120}
      - {series: 'argosy_scrub_damaged_manifests{job="argosy", instance="a"}', values: 0x120}
      - {series: 'argosy_heal_missing_copies{job="argosy", instance="a"}', values: 0x120}
      - {series: 'argosy_gc_paused{job="argosy", instance="a"}', values: 0x120}
      - {series: 'argosy_heal_copies_damaged{job="argosy", instance="a"}', values: 3x30 0x90}
      - {series: 'argosy_storage_health{job="argosy", instance="a", health="healthy"}', values: 1x120}
      - {series: 'argosy_storage_health{job="argosy", instance="a", health="full"}', values: 0x120}
      - {series: 'process_open_fds{job="argosy", instance="a"}', values: 100x120}
      - {series: 'process_max_fds{job="argosy", instance="a"}', values: 1024x120}
      - {series: 'argosy_trust_certificate_expiry_timestamp_seconds{job="argosy", instance="a"}', values: 2678400x120}
      - {series: 'argosy_tls_certificate_expiry_timestamp_seconds{job="argosy", instance="a"}', values: 1296000x120}
      - {series: 'argosy_webhook_consecutive_failures{job="argosy", instance="a", webhook="ci"}', values: 0x120}
      - {series: 'argosy_webhook_dropped_events_total{job="argosy", instance="a", webhook="ci"}', values: 7x120}
      - {series: 'argosy_storage_disk_room_ratio{job="argosy", instance="a"}', values: 0.11x120}
      - {series: 'argosy_clock_skew_seconds{job="argosy", instance="a"}', values: -4.9x120}
      - {series: 'argosy_health_problems{job="argosy", instance="a"}', values: 0x120}
      - {series: 'argosy_health_warnings{job="argosy", instance="a"}', values: 2x120}
    promql_expr_test:
      - expr: &firing max without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 2h
      # No alert was even pending at any time.
      - {expr: 'count_over_time(ALERTS[2h])', eval_time: 2h}

  - name: no scrape job
    interval: 1m
    input_series:
      - {series: 'up{job="other", instance="x"}', values: 1x10}
      - {series: 'up{job="argosy", instance="a"}', values: _x4 1x5}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="ArgosyClusterUnreachable", severity="critical"}', value: 1}
      - {expr: *firing, eval_time: 4m}

  - name: one node stops, and all nodes of another cluster
    interval: 1m
    input_series:
      - *up
      - {series: 'up{job="argosy", instance="b"}', values: 0x6 1x3}
      - {series: 'up{job="argosy-eu", instance="c"}', values: 0x6 1x3}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="ArgosyNodeUnreachable", severity="warning", job="argosy", instance="b"}', value: 1}
          - {labels: '{alertname="ArgosyClusterUnreachable", severity="critical", job="argosy-eu"}', value: 1}
      - {expr: *firing, eval_time: 7m}

  - name: an election, then a lost quorum
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_consensus_has_quorum{job="argosy", instance="a"}', values: 1 0 1 0x7 1x2}
      - {series: 'argosy_consensus_has_quorum{job="argosy", instance="b"}', values: 1 0 1 0x7 1x2}
      - {series: 'argosy_consensus_has_quorum{job="argosy-eu", instance="c"}', values: 1x13}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - {expr: *firing, eval_time: 3m}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="ArgosyNoQuorum", severity="critical", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 11m}

  - name: a partitioned node
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_consensus_has_quorum{job="argosy", instance="a"}', values: 1x30}
      - {series: 'argosy_consensus_has_quorum{job="argosy", instance="b"}', values: 0x20 1x9}
      - {series: 'argosy_consensus_committed_index{job="argosy", instance="a"}', values: 100+100x30}
      - {series: 'argosy_consensus_applied_index{job="argosy", instance="b"}', values: 50x20 2200+100x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ArgosyNodeIsolated", severity="warning", job="argosy", instance="b"}', value: 1}
      - {expr: *firing, eval_time: 21m}

  - name: a member is marked down
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_heal_node_state{job="argosy", instance="a", node="3", state="down"}', values: 0 1x2 0x2}
      - {series: 'argosy_heal_node_state{job="argosy", instance="b", node="3", state="down"}', values: 0 1x2 stale}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="ArgosyMemberDown", severity="warning", job="argosy", node="3"}', value: 1}
      - {expr: *firing, eval_time: 4m}

  - name: a new risk beside a chosen one
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_region_risks{job="argosy", instance="a", kind="chosen"}', values: 1x40}
      - {series: 'argosy_region_risks{job="argosy", instance="a", kind="unexpected"}', values: 0x15 2x14 0x9}
      - {series: 'argosy_region_risks{job="argosy", instance="b", kind="unexpected"}', values: 1x40}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ArgosyRegionAtRisk", severity="warning", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 31m}

  - name: a zone gets a majority of the votes
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_zone_risks{job="argosy", instance="a", kind="chosen"}', values: 1x40}
      - {series: 'argosy_zone_risks{job="argosy", instance="a", kind="unexpected"}', values: 0x15 1x14 0x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ArgosyZoneAtRisk", severity="warning", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 31m}

  - name: an election every minute
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_consensus_term{job="argosy", instance="a"}', values: 1+1x12 13x15}
      - {series: 'argosy_consensus_term{job="argosy", instance="b"}', values: 1+1x12 13x15}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="ArgosyFrequentElections", severity="warning", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 23m}

  - name: a follower stops applying
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_consensus_has_quorum{job="argosy", instance="b"}', values: 1x30}
      - {series: 'argosy_consensus_committed_index{job="argosy", instance="a"}', values: 100+100x30}
      - {series: 'argosy_consensus_applied_index{job="argosy", instance="b"}', values: 100x20 2200+100x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ArgosyNodeLagging", severity="warning", job="argosy", instance="b"}', value: 1}
      - {expr: *firing, eval_time: 21m}

  - name: server errors among many successful probes
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_http_requests_total{job="argosy", instance="a", operation="manifest_get", status="200"}', values: 0+9x25}
      - {series: 'argosy_http_requests_total{job="argosy", instance="a", operation="manifest_put", status="503"}', values: 0+1x15 15x9}
      - {series: 'argosy_http_requests_total{job="argosy", instance="a", operation="probe", status="200"}', values: 0+600x25}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="ArgosyHighErrorRate", severity="critical", job="argosy", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 21m}

  - name: a slow node
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_http_request_duration_seconds_bucket{job="argosy", instance="a", operation="manifest_head", le="0.25"}', values: 0+90x20 1900+100x9}
      - {series: 'argosy_http_request_duration_seconds_bucket{job="argosy", instance="a", operation="manifest_head", le="5"}', values: 0+100x30}
      - {series: 'argosy_http_request_duration_seconds_bucket{job="argosy", instance="a", operation="manifest_head", le="+Inf"}', values: 0+100x30}
      - {series: 'argosy_consensus_commit_duration_seconds_bucket{job="argosy", instance="a", le="0.25"}', values: 0+90x20 1900+100x9}
      - {series: 'argosy_consensus_commit_duration_seconds_bucket{job="argosy", instance="a", le="5"}', values: 0+100x30}
      - {series: 'argosy_consensus_commit_duration_seconds_bucket{job="argosy", instance="a", le="+Inf"}', values: 0+100x30}
      - {series: 'argosy_storage_fsync_duration_seconds_bucket{job="argosy", instance="a", target="log", le="0.25"}', values: 0+90x20 1900+100x9}
      - {series: 'argosy_storage_fsync_duration_seconds_bucket{job="argosy", instance="a", target="log", le="5"}', values: 0+100x30}
      - {series: 'argosy_storage_fsync_duration_seconds_bucket{job="argosy", instance="a", target="log", le="+Inf"}', values: 0+100x30}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ArgosySlowManifestReads", severity="warning", job="argosy", instance="a"}', value: 1}
          - {labels: '{alertname="ArgosySlowCommits", severity="warning", job="argosy", instance="a"}', value: 1}
          - {labels: '{alertname="ArgosySlowFsync", severity="warning", job="argosy", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 26m}

  - name: staleness bounds that are too tight
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_registry_reads{job="argosy", instance="a", level="bounded"}', values: 0+100x50}
      - {series: 'argosy_registry_reads_asked{job="argosy", instance="a", level="bounded"}', values: 0+95x40 3800x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m}
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="ArgosyBoundedReadsNotLocal", severity="info", job="argosy", instance="a", level="bounded"}', value: 1}
      - {expr: *firing, eval_time: 43m}

  - name: one edge cache is too small and another is warming up
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_cache_hits{job="argosy", instance="a"}', values: 0+10x80}
      - {series: 'argosy_cache_misses{job="argosy", instance="a"}', values: 0+100x80}
      - {series: 'argosy_cache_evictions{job="argosy", instance="a"}', values: 0+100x70 7000x9}
      - {series: 'argosy_cache_hits{job="argosy", instance="b"}', values: 0+10x80}
      - {series: 'argosy_cache_misses{job="argosy", instance="b"}', values: 0+100x80}
      - {series: 'argosy_cache_evictions{job="argosy", instance="b"}', values: 0x80}
    promql_expr_test:
      - {expr: *firing, eval_time: 30m}
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="ArgosyEdgeCacheThrashing", severity="info", job="argosy", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 75m}

  - name: lost and unavailable blobs
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_heal_lost_blobs{job="argosy", instance="a"}', values: 0 2x2 0x2}
      - {series: 'argosy_heal_lost_blobs{job="argosy", instance="b"}', values: 0 2x2 0x2}
      - {series: 'argosy_heal_unavailable_blobs{job="argosy", instance="a"}', values: 0 2x2 0x2}
      - {series: 'argosy_heal_unavailable_blobs{job="argosy", instance="b"}', values: 0 2x2 0x2}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="ArgosyBlobsLost", severity="critical", job="argosy"}', value: 1}
          - {labels: '{alertname="ArgosyBlobsUnavailable", severity="critical", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 4m}

  - name: scrub finds corruption
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_scrub_unrecoverable_blobs{job="argosy", instance="a"}', values: 0 1x4 0x70}
      - {series: 'argosy_scrub_damaged_manifests{job="argosy", instance="a"}', values: 0 1x4 0x70}
      - {series: 'argosy_heal_copies_damaged{job="argosy", instance="a"}', values: 0 1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="ArgosyBlobsUnrecoverable", severity="critical", job="argosy", instance="a"}', value: 1}
          - {labels: '{alertname="ArgosyManifestsDamaged", severity="critical", job="argosy", instance="a"}', value: 1}
          - {labels: '{alertname="ArgosyCopiesDamaged", severity="warning", job="argosy", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 70m}

  - name: repair and collection are stalled
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_heal_missing_copies{job="argosy", instance="a"}', values: 40x70 0}
      - {series: 'argosy_heal_missing_copies{job="argosy", instance="b"}', values: 40x70 0}
      - {series: 'argosy_gc_paused{job="argosy", instance="a"}', values: 1x70 0}
      - {series: 'argosy_gc_paused{job="argosy", instance="b"}', values: 1x70 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 50m}
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="ArgosyCopiesMissing", severity="warning", job="argosy"}', value: 1}
          - {labels: '{alertname="ArgosyGarbageCollectionPaused", severity="warning", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 71m}

  - name: a disk fills up
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_storage_disk_room_ratio{job="argosy", instance="a"}', values: 0.09x9 0x5 0.6}
      - {series: 'argosy_storage_health{job="argosy", instance="a", health="healthy"}', values: 1x9 0x5 1}
      - {series: 'argosy_storage_health{job="argosy", instance="a", health="full"}', values: 0x9 1x5 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="ArgosyDiskSpaceLow", severity="warning", job="argosy", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="ArgosyDiskSpaceLow", severity="warning", job="argosy", instance="a"}', value: 1}
          - {labels: '{alertname="ArgosyStorageUnhealthy", severity="critical", job="argosy", instance="a", health="full"}', value: 1}
      - {expr: *firing, eval_time: 16m}

  - name: a disk with a high floor fills up
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_storage_disk_room_ratio{job="argosy", instance="a"}', values: 0.45-0.005x79 0.4x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ArgosyDiskFillingUp", severity="warning", job="argosy", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 79m
        exp_samples:
          - {labels: '{alertname="ArgosyDiskFillingUp", severity="warning", job="argosy", instance="a"}', value: 1}
          - {labels: '{alertname="ArgosyDiskSpaceLow", severity="warning", job="argosy", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 110m}

  - name: a token is about to expire
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_tokens_expiring{job="argosy", instance="a"}', values: 0x9 2x20 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ArgosyTokenExpiring", severity="warning", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 31m}

  - name: file descriptors run out
    interval: 1m
    input_series:
      - *up
      - {series: 'process_open_fds{job="argosy", instance="a"}', values: 900x15 100}
      - {series: 'process_max_fds{job="argosy", instance="a"}', values: 1024x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="ArgosyFileDescriptorsLow", severity="warning", job="argosy", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 16m}

  - name: one setting differs, and another differs only between regions
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_setting_checksum{job="argosy", instance="a", key="http.prefix"}', values: 1x70}
      - {series: 'argosy_setting_checksum{job="argosy", instance="b", key="http.prefix"}', values: 2x65 1}
      - {series: 'argosy_setting_checksum{job="argosy", instance="a", key="http.external_url", scope="eu"}', values: 1x70}
      - {series: 'argosy_setting_checksum{job="argosy", instance="b", key="http.external_url", scope="us"}', values: 2x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 55m}
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="ArgosySettingDiffers", severity="warning", job="argosy", key="http.prefix"}', value: 1}
      - {expr: *firing, eval_time: 66m}

  - name: one node overrides a cluster setting
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_settings_differing{job="argosy", instance="a"}', values: 1x65 0}
      - {series: 'argosy_settings_differing{job="argosy", instance="b"}', values: 0x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 55m}
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="ArgosyClusterSettingOverridden", severity="warning", job="argosy", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 66m}

  - name: certificates with 29 and 13 days left, and none from ACME
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_trust_certificate_expiry_timestamp_seconds{job="argosy", instance="a"}', values: 2505600x20 7776000}
      - {series: 'argosy_tls_certificate_expiry_timestamp_seconds{job="argosy", instance="a"}', values: 1123200x20 7776000}
      - {series: 'argosy_tls_certificate_expiry_timestamp_seconds{job="argosy", instance="b"}', values: 0x20 7776000}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ArgosyNodeCertificateExpiring", severity="warning", job="argosy", instance="a"}', value: 1}
          - {labels: '{alertname="ArgosyTLSCertificateExpiring", severity="warning", job="argosy", instance="a"}', value: 1}
          - {labels: '{alertname="ArgosyTLSCertificateExpiring", severity="warning", job="argosy", instance="b"}', value: 1}
      - {expr: *firing, eval_time: 21m}

  - name: a webhook's receiver is down
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_webhook_consecutive_failures{job="argosy", instance="a", webhook="ci"}', values: 1+1x25 0x60}
      - {series: 'argosy_webhook_consecutive_failures{job="argosy", instance="b", webhook="ci"}', values: 1+1x25 0x60}
      - {series: 'argosy_webhook_dropped_events_total{job="argosy", instance="a", webhook="ci"}', values: 0x20 5x65}
      - {series: 'argosy_webhook_dropped_events_total{job="argosy", instance="b", webhook="ci"}', values: 0x20 5x65}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ArgosyWebhookFailing", severity="warning", job="argosy", webhook="ci"}', value: 1}
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="ArgosyWebhookFailing", severity="warning", job="argosy", webhook="ci"}', value: 1}
          - {labels: '{alertname="ArgosyWebhookEventsDropped", severity="warning", job="argosy", webhook="ci"}', value: 1}
      - {expr: *firing, eval_time: 82m}

  - name: a quota is nearly full
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_quotas_nearly_full{job="argosy", instance="a"}', values: 0x4 2x20 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m}
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="ArgosyQuotaNearlyFull", severity="warning", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 26m}

  - name: a sync rule keeps failing
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_job_failing{job="argosy", instance="a", name="sync:old"}', values: 1x10 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 3m}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="ArgosyJobFailing", severity="warning", job="argosy", name="sync:old"}', value: 1}
      - {expr: *firing, eval_time: 11m}

  - name: no good backup for one and a half intervals
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_backup_last_good_timestamp_seconds{job="argosy", instance="a"}', values: 0x160 9600}
      - {series: 'argosy_backup_interval_seconds{job="argosy", instance="a"}', values: 3600x180}
    promql_expr_test:
      - {expr: *firing, eval_time: 140m}
      - expr: *firing
        eval_time: 160m
        exp_samples:
          - {labels: '{alertname="ArgosyBackupOld", severity="warning", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 161m}

  - name: a hung disk alerts, and read-only mode does not
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_node_obstacle{job="argosy", instance="a", cause="blob-disk-stalled"}', values: 0x4 1x3 0}
      - {series: 'argosy_node_obstacle{job="argosy", instance="a", cause="read-only"}', values: 1x14}
    promql_expr_test:
      - {expr: *firing, eval_time: 6m}
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ArgosyNodeSick", severity="warning", job="argosy", instance="a", cause="blob-disk-stalled"}', value: 1}
      - {expr: *firing, eval_time: 9m}

  - name: an isolated node keeps an outdated state
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_consensus_has_quorum{job="argosy", instance="a"}', values: 1x70}
      - {series: 'argosy_consensus_has_quorum{job="argosy", instance="b"}', values: 0x70}
      - {series: 'argosy_consensus_applied_index{job="argosy", instance="a"}', values: 100x70}
      - {series: 'argosy_consensus_committed_index{job="argosy", instance="b"}', values: 900x70}
      - {series: 'argosy_heal_node_state{job="argosy", instance="b", node="3", state="down"}', values: 1x70}
      - {series: 'argosy_heal_lost_blobs{job="argosy", instance="b"}', values: 1x70}
      - {series: 'argosy_heal_unavailable_blobs{job="argosy", instance="b"}', values: 1x70}
      - {series: 'argosy_heal_missing_copies{job="argosy", instance="b"}', values: 1x70}
      - {series: 'argosy_gc_paused{job="argosy", instance="b"}', values: 1x70}
      - {series: 'argosy_tokens_expiring{job="argosy", instance="b"}', values: 1x70}
      - {series: 'argosy_quotas_nearly_full{job="argosy", instance="b"}', values: 1x70}
      - {series: 'argosy_backup_last_good_timestamp_seconds{job="argosy", instance="b"}', values: 1x70}
      - {series: 'argosy_backup_interval_seconds{job="argosy", instance="b"}', values: 1x70}
      - {series: 'argosy_webhook_consecutive_failures{job="argosy", instance="b", webhook="ci"}', values: 1x70}
    promql_expr_test:
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="ArgosyNodeIsolated", severity="warning", job="argosy", instance="b"}', value: 1}

  - name: one clock is ahead and one is behind
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_clock_skew_seconds{job="argosy", instance="a"}', values: 5x10 0.01}
      - {series: 'argosy_clock_skew_seconds{job="argosy", instance="b"}', values: -90x10 0.01}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="ArgosyClockSkew", severity="warning", job="argosy", instance="a"}', value: 1}
          - {labels: '{alertname="ArgosyClockSkew", severity="warning", job="argosy", instance="b"}', value: 1}
      - {expr: *firing, eval_time: 11m}

  - name: one upstream recovers, one is no longer used, and one fails only briefly
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_job_consecutive_failures{job="argosy", instance="a", name="upstream:hub"}', values: 1+1x20 stale}
      - {series: 'argosy_job_consecutive_failures{job="argosy", instance="a", name="upstream:quay"}', values: 1+1x20 21x15}
      - {series: 'argosy_job_consecutive_failures{job="argosy", instance="a", name="upstream:ghcr"}', values: 1+1x2 3x33}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ArgosyUpstreamFailing", severity="warning", job="argosy", name="upstream:hub"}', value: 1}
          - {labels: '{alertname="ArgosyUpstreamFailing", severity="warning", job="argosy", name="upstream:quay"}', value: 1}
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="ArgosyUpstreamFailing", severity="warning", job="argosy", name="upstream:quay"}', value: 1}
      - {expr: *firing, eval_time: 31m}

  - name: a health problem outlasts a change of leader, and ends with the next one
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_health_problems{job="argosy", instance="a"}', values: 1x3 stale _x7 0x9}
      - {series: 'argosy_health_problems{job="argosy", instance="b"}', values: _x6 1x3 stale}
    promql_expr_test:
      - {expr: *firing, eval_time: 6m}
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="ArgosyUnhealthy", severity="warning", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 13m}

  - name: an alert for a problem hides the health alert, and one for a warning does not
    interval: 1m
    input_series:
      - *up
      - {series: 'argosy_health_problems{job="argosy", instance="a"}', values: 2x20 1x9 0}
      - {series: 'argosy_job_failing{job="argosy", instance="a", name="gc"}', values: 1x20 0x10}
      - {series: 'argosy_quotas_nearly_full{job="argosy", instance="a"}', values: 1x30 0}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="ArgosyJobFailing", severity="warning", job="argosy", name="gc"}', value: 1}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ArgosyUnhealthy", severity="warning", job="argosy"}', value: 1}
          - {labels: '{alertname="ArgosyQuotaNearlyFull", severity="warning", job="argosy"}', value: 1}
      - {expr: *firing, eval_time: 31m}
