# A leader and a standby on etcd. Replaces ../kubernetes/directory.yml: see docs/operations/high-availability.md.
apiVersion: v1
kind: Service
metadata: {name: pinfold-directory}
spec:
  clusterIP: None # one DNS name per pod
  selector: {app: pinfold-directory}
  ports: [{name: pinfold, port: 7400}]
  publishNotReadyAddresses: true # a directory that cannot commit still serves queries
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: pinfold-directory}
spec:
  serviceName: pinfold-directory
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: pinfold-directory}}
  template:
    metadata: {labels: {app: pinfold-directory}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000}
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {labelSelector: {matchLabels: {app: pinfold-directory}}, topologyKey: kubernetes.io/hostname}
      containers:
        - name: directory
          image: pinfold
          args:
            - directory
            - --bind=tcp://0.0.0.0:7400
            - --advertise=tcp://$(POD).pinfold-directory:7400
            - --metrics=0.0.0.0:9400
            - --data=/var/lib/pinfold/directory
            - --etcd=$(ETCD)
            - --key=/etc/pinfold/directory.key
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ETCD, valueFrom: {secretKeyRef: {name: pinfold, key: etcd}}}
            - {name: PINFOLD_CONFIG, value: /etc/pinfold/pinfold.toml}
            - {name: PINFOLD_KEYS_FILE, value: /etc/pinfold/admin.key}
          ports: [{name: pinfold, containerPort: 7400}, {name: metrics, containerPort: 9400}]
          startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, failureThreshold: 120} # a million groups take a minute to load
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 30, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
          resources: {requests: {cpu: "1", memory: 2Gi}}
          volumeMounts: [{name: keys, mountPath: /etc/pinfold}, {name: data, mountPath: /var/lib/pinfold}]
      volumes:
        - {name: data, emptyDir: {}}
        - name: keys
          secret:
            secretName: pinfold
            defaultMode: 0440
            items:
              - {key: directory.key, path: directory.key}
              - {key: admin.key, path: admin.key}
              - {key: allowed, path: allowed}
              - {key: pinfold.toml, path: pinfold.toml}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: pinfold-directory}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: pinfold-directory}}}
