# A single-host cluster with Prometheus and Grafana: `make release`, then `docker compose --file deploy/compose.yml up --build`.
# All services use host networking and listen only on 127.0.0.1. Engines in the host's network, of any tenant, get a Unix socket.
# For shared memory, use compose.shared.yml.
# The dashboard is at http://127.0.0.1:3000. Status: `docker compose --file deploy/compose.yml exec directory pinfold status`
name: pinfold

x-pinfold: &pinfold
  image: pinfold
  pull_policy: never
  network_mode: host
  restart: unless-stopped
  stop_grace_period: 30m # a node flushes memory to SSD on shutdown, for at most node.stop_limit
  depends_on: {keys: {condition: service_completed_successfully}}
  environment:
    PINFOLD_CONFIG: /etc/pinfold/pinfold.toml
    PINFOLD_KEYS_FILE: /etc/pinfold/admin.key # for commands run with `exec`
    PINFOLD_NODE_STOP_LIMIT: 29m
  volumes: ["keys:/etc/pinfold", "data:/var/lib/pinfold"]

services:
  keys: # creates the access keys on first start
    <<: *pinfold
    build: {context: .., dockerfile: deploy/Containerfile} # only here: concurrent builds of one tag collide
    pull_policy: build
    command: keys cluster /etc/pinfold --nodes n1,n2 --endpoints tcp://127.0.0.1:7400
    depends_on: {}
    environment: {}
    restart: "no"

  directory:
    <<: *pinfold
    command: directory --bind tcp://127.0.0.1:7400 --data /var/lib/pinfold/directory --key /etc/pinfold/directory.key --metrics 127.0.0.1:9400

  n1:
    <<: *pinfold
    command: node --name n1 --data /var/lib/pinfold/n1 --key /etc/pinfold/node-n1.key --metrics 127.0.0.1:9401 --dram 1GiB --ssd 8GiB
    depends_on: [directory] # it stops last, because it evicts for the flush of a full node

  n2:
    <<: *pinfold
    command: node --name n2 --data /var/lib/pinfold/n2 --key /etc/pinfold/node-n2.key --metrics 127.0.0.1:9402 --dram 1GiB --ssd 8GiB
    depends_on: [directory]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    network_mode: host
    restart: unless-stopped
    command: --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus --web.listen-address=127.0.0.1:9090
    volumes: ["./prometheus.yml:/etc/prometheus/prometheus.yml:ro", "./alerts.yml:/etc/prometheus/alerts.yml:ro", "prometheus:/prometheus"]

  grafana:
    image: docker.io/grafana/grafana:12.1.0
    network_mode: host
    restart: unless-stopped
    environment: {GF_SERVER_HTTP_ADDR: 127.0.0.1, GF_AUTH_ANONYMOUS_ENABLED: "true"}
    volumes:
      - ./grafana/source.yml:/etc/grafana/provisioning/datasources/pinfold.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/pinfold.yml:ro
      - ./dashboard.json:/etc/grafana/dashboards/pinfold.json:ro

volumes: {keys: {}, data: {}, prometheus: {}}
