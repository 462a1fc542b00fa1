# The storage nodes. Their disks are ephemeral, so each node is drained before its pod stops.
# For persistent disks, add a volumeClaimTemplate and remove `lifecycle` and node.ephemeral.
apiVersion: v1
kind: Service
metadata: {name: pinfold-node}
spec:
  clusterIP: None
  selector: {app: pinfold-node}
  ports: [{name: pinfold, port: 7401}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: pinfold-node}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: pinfold-node}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: pinfold-node}
spec:
  serviceName: pinfold-node
  replicas: 3 # each needs a key: `pinfold keys cluster`
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: pinfold-node}}
  template:
    metadata: {labels: {app: pinfold-node}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: pinfold-node}}
      terminationGracePeriodSeconds: 600 # the drain, and then node.stop_limit
      containers:
        - name: node
          image: pinfold
          args:
            - node
            - --bind=tcp://0.0.0.0:7401
            - --metrics=0.0.0.0:9400
            - --data=/var/lib/pinfold
            - --dram=4GiB
            - --ssd=50GiB
            - --set=node.ephemeral=true
          env:
            - {name: PINFOLD_NODE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # Not the pod's DNS name, which appears only after postStart and does not resolve in other namespaces.
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: PINFOLD_NODE_ADVERTISE, value: "tcp://$(POD_IP):7401"}
            - {name: PINFOLD_CONFIG, value: /etc/pinfold/pinfold.toml}
            - {name: PINFOLD_KEYS_FILE, value: /etc/pinfold/node.key}
          lifecycle:
            postStart: {exec: {command: [pinfold, drain, --off, --wait, --timeout=5m]}}
            preStop: {exec: {command: [pinfold, drain, --wait, --timeout=9m]}}
          ports: [{name: pinfold, containerPort: 7401}, {name: metrics, containerPort: 9400}]
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
          resources: {requests: {cpu: "2", memory: 6Gi}, limits: {memory: 6Gi}} # --dram plus process overhead
          volumeMounts:
            - {name: keys, mountPath: /etc/pinfold/pinfold.toml, subPath: pinfold.toml}
            - {name: keys, mountPath: /etc/pinfold/node.key, subPathExpr: node-$(PINFOLD_NODE_NAME).key}
            - {name: data, mountPath: /var/lib/pinfold}
      volumes:
        - {name: keys, secret: {secretName: pinfold, defaultMode: 0440}}
        - {name: data, emptyDir: {sizeLimit: 55Gi}}
