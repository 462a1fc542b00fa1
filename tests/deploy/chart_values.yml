# Every feature of the chart that meets the `restricted` Pod Security Standard.
cells:
  - name: a
  - {name: b, directory: {replicas: 1}, nodes: {replicas: 1, persistent: true}}
directory: &pods
  replicas: 2
  affinity:
    nodeAffinity:
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchExpressions: [{key: nvme, operator: Exists}]}}]
  topologySpreadConstraints: [{maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway}]
  priorityClassName: cache
  podAnnotations: {owner: serving}
  podLabels: {team: serving}
  extraEnv: [{name: TZ, value: UTC}]
nodes: {<<: *pods, dram: 16MiB, ssd: 64MiB}
settings: {directory.groups_max: 20000000, directory.quotas: [chat=1GiB, "*=1GiB"]}
etcd: {endpoints: ["https://127.0.0.1:2379"], tlsSecret: etcd-tls}
stores: {cold: {path: "s3://cache/kv", capacity: 1GiB}}
s3: {endpoint: "http://127.0.0.1:8333", credentialsSecret: s3}
monitoring: {enabled: true, labels: {release: prometheus}}
networkPolicy:
  enabled: true
  clients: [{namespaceSelector: {matchLabels: {team: serving}}}]
  monitoring: [{namespaceSelector: {matchLabels: {team: monitoring}}}]
