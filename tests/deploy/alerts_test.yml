# Input for `promtool test rules`, run by tests/deploy/test_deploy.py.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: every alert fires
    interval: 1m
    input_series:
      - {series: 'up{job="pinfold", instance="a"}', values: "0x30"}
      - {series: 'pinfold_ready{cell="c", instance="c", process="directory"}', values: "0x30"}
      - {series: 'pinfold_nodes{cell="d", instance="d", standing="alive"}', values: "0x30"}
      - {series: 'pinfold_nodes{cell="d", instance="d", standing="away"}', values: "2x30"}
      - {series: 'pinfold_ready{cell="d", instance="d", process="directory"}', values: "1x30"}
      - {series: 'pinfold_ready{cell="d", process="node/n1"}', values: "0x30"}
      - {series: 'pinfold_ready{cell="d", process="node/n2"}', values: "0x30"}
      - {series: 'pinfold_failing{part="store", name="cold"}', values: "1x30"}
      - {series: 'pinfold_failing{part="latency", name="n1"}', values: "1x30"}
      - {series: 'pinfold_failed_commits_total{outcome="refused"}', values: "0+1x30"}
      - {series: 'pinfold_nodes{standing="away"}', values: "1x30"}
      - {series: 'pinfold_broken_link{link="node n1 <-> node n2"}', values: "1x30"}
      - {series: 'pinfold_under_replicated_groups', values: "3x30"}
      - {series: 'pinfold_copies_rotten_total', values: "0x20 1x10"}
      - {series: 'pinfold_disk_errors_total{process="node/n1"}', values: "0+5x30"}
      - {series: 'pinfold_resource_errors_total{process="node/n2"}', values: "0+5x30"}
      - {series: 'pinfold_tier_short_bytes{process="node/n1"}', values: "4096 0 4096 4096 0 4096x25"}
      - {series: 'pinfold_commit_seconds_bucket{le="0.1"}', values: "0+90x30"}
      - {series: 'pinfold_commit_seconds_bucket{le="0.2"}', values: "0+100x30"}
      - {series: 'pinfold_commit_seconds_bucket{le="+Inf"}', values: "0+100x30"}
      - {series: 'pinfold_read_seconds_bucket{le="0.5"}', values: "0+90x30"}
      - {series: 'pinfold_read_seconds_bucket{le="1"}', values: "0+100x30"}
      - {series: 'pinfold_read_seconds_bucket{le="+Inf"}', values: "0+100x30"}
      - {series: 'pinfold_room_in_vain_total', values: "0+5x30"}
      - {series: 'pinfold_shed_messages_total{process="directory"}', values: "0+5x30"}
      - {series: 'pinfold_oldest_hold_seconds{kind="pin"}', values: "30000+60x30"}
      - {series: 'pinfold_oldest_purge_seconds', values: "0x9 60+60x20"}
      - {series: 'pinfold_dropped_messages_total{process="node/n1"}', values: "0+60x30"}
      - {series: 'pinfold_leader{job="a", directory="d1"}', values: "0x30"}
      - {series: 'pinfold_leader{job="b", directory="d1"}', values: "1x30"}
      - {series: 'pinfold_standby_lag_seconds{job="b", directory="d2"}', values: "60x30"}
      - {series: 'pinfold_etcd_denied{call="compaction"}', values: "1x30"}
      - {series: 'pinfold_etcd_bytes{kind="used"}', values: "90x30"}
      - {series: 'pinfold_etcd_bytes{kind="quota"}', values: "100x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="PinfoldCannotCommit"}', value: 1}
          - {labels: '{alertname="PinfoldDiskFails"}', value: 1}
          - {labels: '{alertname="PinfoldDirectoryIsolated"}', value: 1}
          - {labels: '{alertname="PinfoldSlowLink"}', value: 1}
          - {labels: '{alertname="PinfoldStoreFails"}', value: 1}
          - {labels: '{alertname="PinfoldResourceLimit"}', value: 1}
          - {labels: '{alertname="PinfoldDiskShort"}', value: 1}
          - {labels: '{alertname="PinfoldDown"}', value: 1}
          - {labels: '{alertname="PinfoldEtcdNearQuota"}', value: 1}
          - {labels: '{alertname="PinfoldEtcdNotCompacted"}', value: 1}
          - {labels: '{alertname="PinfoldNoLeader"}', value: 1}
          - {labels: '{alertname="PinfoldNoStandby"}', value: 1}
          - {labels: '{alertname="PinfoldNoSpace"}', value: 1}
          - {labels: '{alertname="PinfoldLinkBroken"}', value: 1}
          - {labels: '{alertname="PinfoldNodeAway"}', value: 1}
          - {labels: '{alertname="PinfoldNotReady"}', value: 1}
          - {labels: '{alertname="PinfoldOldHold"}', value: 1}
          - {labels: '{alertname="PinfoldOldPurge"}', value: 1}
          - {labels: '{alertname="PinfoldOverloaded"}', value: 1}
          - {labels: '{alertname="PinfoldRot"}', value: 1}
          - {labels: '{alertname="PinfoldUnderReplicated"}', value: 1}
          - {labels: '{alertname="PinfoldSlowCommits"}', value: 1}
          - {labels: '{alertname="PinfoldSlowReads"}', value: 1}
          - {labels: '{alertname="PinfoldStrangers"}', value: 1}

  - name: a healthy cell does not hide another
    interval: 1m
    input_series:
      - {series: 'pinfold_leader{job="a", cell="c1", directory="d1"}', values: "1x30"}
      - {series: 'pinfold_standby_lag_seconds{job="a", cell="c1", directory="d2"}', values: "0x30"}
      - {series: 'pinfold_leader{job="a", cell="c2", directory="d3"}', values: "0x30"}
      - {series: 'pinfold_commit_seconds_bucket{cell="c1", le="0.1"}', values: "0+10000x30"}
      - {series: 'pinfold_commit_seconds_bucket{cell="c1", le="0.2"}', values: "0+10000x30"}
      - {series: 'pinfold_commit_seconds_bucket{cell="c1", le="+Inf"}', values: "0+10000x30"}
      - {series: 'pinfold_commit_seconds_bucket{cell="c2", le="0.1"}', values: "0x30"}
      - {series: 'pinfold_commit_seconds_bucket{cell="c2", le="0.2"}', values: "0+10x30"}
      - {series: 'pinfold_commit_seconds_bucket{cell="c2", le="+Inf"}', values: "0+10x30"}
    promql_expr_test:
      - expr: count by (alertname, cell) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="PinfoldNoLeader", cell="c2"}', value: 1}
          - {labels: '{alertname="PinfoldSlowCommits", cell="c2"}', value: 1}

  - name: a dead standby or a directory that is not scraped hides no alert
    interval: 1m
    input_series:
      - {series: 'up{job="pinfold", instance="d2"}', values: "1 0x29"}
      - {series: 'pinfold_up{job="pinfold", instance="d2", cell="c1", process="directory"}', values: "1 stale"}
      - {series: 'pinfold_ready{instance="d1", cell="c1", process="directory"}', values: "1x30"}
      - {series: 'pinfold_failing{cell="c1", part="lease", name="n1"}', values: "1x30"}
      - {series: 'pinfold_ready{cell="c2", process="node/n1"}', values: "0x30"}
    promql_expr_test:
      - expr: count by (alertname, cell) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="PinfoldDown", cell="c1"}', value: 1}
          - {labels: '{alertname="PinfoldNodeAway", cell="c1"}', value: 1}
          - {labels: '{alertname="PinfoldNotReady", cell="c2"}', value: 1}

  - name: a disk that is reported only now and then fires its alert
    interval: 30s
    input_series:
      - {series: 'pinfold_failing{part="disk", name="n1"}', values: "_ 1 stale 1 stale 1 stale 1 stale 1 stale"}
    promql_expr_test:
      - expr: count by (alertname, process) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="PinfoldDiskFails", process="node/n1"}', value: 1}

  - name: the only node of a cell has five minutes to restart
    interval: 1m
    input_series:
      - {series: 'pinfold_up{cell="back", process="node/n1"}', values: "1 0x4 1x9"}
      - {series: 'pinfold_failing{cell="back", part="lease", name="n1"}', values: "_ 1x4 stale"}
      - {series: 'pinfold_nodes_in_service{cell="back"}', values: "1 0x4 1x9"}
      - {series: 'pinfold_failing{cell="unscraped", part="lease", name="n1"}', values: "_ 1x4 stale"}
      - {series: 'pinfold_up{cell="down", process="node/n1"}', values: "1 0x14"}
      - {series: 'pinfold_failing{cell="gone", part="lease", name="n1"}', values: "_ 1x14"}
      - {series: 'pinfold_nodes_in_service{cell="gone"}', values: "1 0x14"}
      - {series: 'pinfold_room_in_vain_total{cell="gone"}', values: "0+5x15"}
    promql_expr_test:
      - expr: sum by (alertname, cell, severity) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 15m
        exp_samples: # the minutes for which each has fired
          - {labels: '{alertname="PinfoldDown", cell="down", severity="page"}', value: 10}
          - {labels: '{alertname="PinfoldNoNode", cell="gone", severity="page"}', value: 10}
          - {labels: '{alertname="PinfoldNodeAway", cell="gone", severity="warn"}', value: 9}

  - name: a standby beside an older leader, or a directory that is not ready, reports no lack of nodes
    interval: 1m
    input_series:
      - {series: 'pinfold_leader{cell="c1", instance="old"}', values: "1x30"}
      - {series: 'pinfold_leader{cell="c1", instance="new"}', values: "0x30"}
      - {series: 'pinfold_nodes_in_service{cell="c1", instance="new"}', values: "0x30"}
      - {series: 'pinfold_ready{cell="c2", process="directory"}', values: "0x30"}
      - {series: 'pinfold_nodes_in_service{cell="c2"}', values: "0x30"}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="PinfoldNoNode"}', eval_time: 25m, exp_samples: []}

  - name: no alert fires
    interval: 1m
    input_series:
      - {series: 'up{job="pinfold", instance="a"}', values: "1x30"}
      - {series: 'pinfold_up{process="node/n1"}', values: "1x30"}
      - {series: 'pinfold_ready{process="directory"}', values: "1x30"}
      - {series: 'pinfold_failed_commits_total{outcome="refused"}', values: "3x30"}
      - {series: 'pinfold_nodes{standing="away"}', values: "0 1 1 0x27"}
      - {series: 'pinfold_copies_rotten_total', values: "2x30"}
      - {series: 'pinfold_disk_errors_total{process="node/n1"}', values: "7x30"}
      - {series: 'pinfold_failed_work_total{process="node/n1", reason="NO_SPACE"}', values: "0+5x30"}
      - {series: 'pinfold_tier_short_bytes{process="node/n1"}', values: "4096 4096 0x28"}
      - {series: 'pinfold_commit_seconds_bucket{le="0.1"}', values: "0+100x30"}
      - {series: 'pinfold_commit_seconds_bucket{le="+Inf"}', values: "0+100x30"}
      - {series: 'pinfold_refusals_total{reason="NoSpace"}', values: "0+5x30"}
      - {series: 'pinfold_room_in_vain_total', values: "7x30"}
      - {series: 'pinfold_oldest_hold_seconds{kind="pin"}', values: "0+60x30"}
      - {series: 'pinfold_oldest_purge_seconds', values: "840x30"}
      - {series: 'pinfold_hits_total{process="node/n1"}', values: "0+1x30"}
      - {series: 'pinfold_chunk_hits_total{process="node/n1"}', values: "0+10x30"}
      - {series: 'pinfold_chunk_hits_total{process="node/n2"}', values: "0+20x30"}
      - {series: 'pinfold_misses_total', values: "0+10x30"}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 25m, exp_samples: []}
      - expr: round(pinfold:hit_ratio:rate5m, 0.01)
        eval_time: 25m
        exp_samples: [{labels: "{}", value: 0.75}]
