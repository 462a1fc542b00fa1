# Alarms for Prometheus. What each means and what to do: docs/operations/troubleshooting.md.
groups:
  - name: pinfold
    rules:
      - record: pinfold:hit_ratio:rate5m
        expr: >
          sum(rate(pinfold_hits_total[5m])) / (sum(rate(pinfold_hits_total[5m])) + sum(rate(pinfold_misses_total[5m])))

      - alert: PinfoldDown
        expr: up{job="pinfold"} == 0 or pinfold_up == 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} {{ $labels.process }} does not answer"}

      - alert: PinfoldNotReady
        expr: pinfold_ready == 0
        for: 2m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.process }} runs and is of no use"}

      - alert: PinfoldCannotCommit
        expr: increase(pinfold_failed_commits_total[5m]) > 0
        labels: {severity: page}
        annotations: {summary: "the directory's metadata could not be written"}

      - alert: PinfoldNodeAway
        expr: pinfold_nodes{standing="away"} > 0
        for: 5m
        labels: {severity: warn}
        annotations: {summary: "{{ $value }} nodes are away"}

      - alert: PinfoldRot
        expr: increase(pinfold_copies_rotten_total[1h]) > 0
        labels: {severity: warn}
        annotations: {summary: "bytes were not those that had been written"}

      - alert: PinfoldDiskFails
        expr: sum by (process) (rate(pinfold_failed_work_total{reason="FAILED"}[5m])) > 0
        for: 5m
        labels: {severity: warn}
        annotations: {summary: "a disk or store refuses {{ $labels.process }} what it asks"}

      - alert: PinfoldDiskShort
        expr: max_over_time(pinfold_tier_short_bytes[5m]) > 0
        for: 10m
        labels: {severity: warn}
        annotations: {summary: "the disk of {{ $labels.process }} has less room than it was said to have"}

      - alert: PinfoldSlowCommits
        expr: histogram_quantile(0.99, sum by (le) (rate(pinfold_commit_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warn}
        annotations: {summary: "one commit in a hundred takes {{ $value | humanizeDuration }} or more"}

      - alert: PinfoldSlowReads
        expr: histogram_quantile(0.99, sum by (le, process) (rate(pinfold_read_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warn}
        annotations: {summary: "one read in a hundred takes {{ $value | humanizeDuration }} or more at {{ $labels.process }}"}

      - alert: PinfoldNoSpace
        expr: sum(rate(pinfold_room_in_vain_total[5m])) > 0
        for: 10m
        labels: {severity: warn}
        annotations: {summary: "new groups find no room"}

      - alert: PinfoldOverloaded
        expr: >
          sum by (process) (rate(pinfold_shed_messages_total[5m])) > 0
          or sum by (process) (rate(pinfold_read_refusals_total{reason="Overloaded"}[5m])) > 0
        for: 5m
        labels: {severity: warn}
        annotations: {summary: "{{ $labels.process }} is asked for more than it can do"}

      - alert: PinfoldOldHold
        expr: pinfold_oldest_hold_seconds > 6 * 3600
        labels: {severity: warn}
        annotations: {summary: "a {{ $labels.kind }} is held for {{ $value | humanizeDuration }}"}

      - alert: PinfoldStrangers
        expr: >
          sum by (process) (rate(pinfold_dropped_messages_total[5m])) > 0.1
          or sum by (process) (rate(pinfold_wire_problems_total[5m])) > 0.1
        for: 10m
        labels: {severity: warn}
        annotations: {summary: "somebody sends {{ $labels.process }} what is not for it"}
