# Like compose.yml, for one tenant whose engines run in containers and get shared memory. An engine needs
# `--network pinfold --volume pinfold-sockets:/run/pinfold:ro`. See docs/operations/deployment.md.
name: pinfold-shared

x-pinfold: &pinfold
  image: pinfold
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 30m # a node flushes memory to SSD on shutdown, for at most node.stop_limit
  depends_on: {keys: {condition: service_completed_successfully}}
  environment: {PINFOLD_CONFIG: /etc/pinfold/pinfold.toml, PINFOLD_NODE_STOP_LIMIT: 29m}
  volumes: ["keys:/etc/pinfold", "data:/var/lib/pinfold", "sockets:/run/pinfold"]

services:
  keys: # creates the site on first start
    <<: *pinfold
    build: {context: .., dockerfile: deploy/Containerfile} # only here: concurrent builds of one tag collide
    pull_policy: build
    command: >-
      site /etc/pinfold --endpoints main=directory:7400 --nodes n1,n2 --tenants chat --dram 1GiB --ssd 8GiB
      --set node.bind=:7401 --set node.socket_folder=/run/pinfold
    depends_on: {}
    environment: {}
    restart: "no"

  directory:
    <<: *pinfold
    command: directory --data /var/lib/pinfold/directory --metrics :9400
    ports: ["127.0.0.1:9400:9400"]

  n1:
    <<: *pinfold
    command: node --name n1 --data /var/lib/pinfold/n1 --metrics :9400
    depends_on: [directory] # a node finds its own address from the route to that name
    ports: ["127.0.0.1:9401:9400"]

  n2:
    <<: *pinfold
    command: node --name n2 --data /var/lib/pinfold/n2 --metrics :9400
    depends_on: [directory]
    ports: ["127.0.0.1:9402:9400"]

  prometheus:
    extends: {file: compose.yml, service: prometheus}

  grafana:
    extends: {file: compose.yml, service: grafana}

networks: {default: {name: pinfold}}
volumes: {keys: {}, data: {}, prometheus: {}, sockets: {name: pinfold-sockets}}
