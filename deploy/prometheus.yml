# Prometheus configuration: list your processes below, and put alerts.yml next to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: pinfold
    static_configs:
      - targets: ["127.0.0.1:9400", "127.0.0.1:9401", "127.0.0.1:9402"] # each process's --metrics address; these match compose.yml
