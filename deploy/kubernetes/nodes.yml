# Generated from deploy/helm by `make manifests`. See docs/operations/deployment.md.
apiVersion: v1
kind: Service
metadata: {name: pinfold-node}
spec:
  clusterIP: None
  selector: {app: pinfold-node}
  ports: [{name: pinfold, port: 7401}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: pinfold-node}
spec:
  serviceName: pinfold-node
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: pinfold-node}}
  template:
    metadata:
      labels: {app: pinfold-node, app.kubernetes.io/name: pinfold, app.kubernetes.io/instance: "pinfold"}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      automountServiceAccountToken: false
      enableServiceLinks: false
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: pinfold-node}}
      terminationGracePeriodSeconds: 600 # any drain, and then node.stop_limit
      containers:
        - name: node
          image: "pinfold"
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources: {"limits":{"memory":"6Gi"},"requests":{"cpu":"2","ephemeral-storage":"55Gi","memory":"6Gi"}}
          startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, failureThreshold: 120, terminationGracePeriodSeconds: 60} # /livez succeeds while loading makes progress
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6, terminationGracePeriodSeconds: 60}
          args:
            - node
            - --bind=tcp://0.0.0.0:7401
            - --metrics=0.0.0.0:9400
            - --data=/var/lib/pinfold
          env:
            - {name: PINFOLD_NODE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # Not the pod's DNS name, which appears only after postStart.
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: PINFOLD_CONFIG, value: /etc/pinfold/pinfold.toml}
            - {name: PINFOLD_KEYS_FILE, value: "/etc/pinfold/node.key"}
            - {name: PINFOLD_NODE_ADVERTISE, value: "tcp://$(POD_IP):7401"}
            - {name: PINFOLD_NODE_DRAM, value: "4GiB"}
            - {name: PINFOLD_NODE_EPHEMERAL, value: "true"}
            - {name: PINFOLD_NODE_SSD, value: "50GiB"}
            - {name: PINFOLD_NODE_STOP_LIMIT, value: "20s"}
            - {name: PINFOLD_NODE_STREAM_PORT, value: "37401"}
          lifecycle:
            postStart: {exec: {command: [pinfold, drain, --off, --wait, --timeout=5m]}}
            preStop: {exec: {command: [pinfold, drain, --wait, --timeout=9m, --stall=30s]}} # the disk ends with the pod
          ports: [{name: pinfold, containerPort: 7401}, {name: metrics, containerPort: 9400}]
          volumeMounts:
            - {name: keys, mountPath: /etc/pinfold/pinfold.toml, subPath: pinfold.toml}
            - {name: keys, mountPath: /etc/pinfold/node.key, subPathExpr: node-$(PINFOLD_NODE_NAME).key}
            - {name: data, mountPath: /var/lib/pinfold}
      volumes:
        - name: keys
          secret:
            secretName: "pinfold"
            defaultMode: 0440
        - {name: data, emptyDir: {sizeLimit: "55Gi"}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: pinfold-node}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: pinfold-node}}}
