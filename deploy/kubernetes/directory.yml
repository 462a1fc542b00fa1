# Generated from deploy/helm by `make manifests`. See docs/operations/deployment.md.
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
  replicas: 1
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: pinfold-directory}}
  template:
    metadata:
      labels: {app: pinfold-directory, app.kubernetes.io/name: pinfold, app.kubernetes.io/instance: "pinfold"}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {labelSelector: {matchLabels: {app: pinfold-directory}}, topologyKey: kubernetes.io/hostname}
      containers:
        - name: directory
          image: "pinfold"
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources: {"requests":{"cpu":"1","memory":"2Gi"}}
          startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, failureThreshold: 120, terminationGracePeriodSeconds: 60} # /livez succeeds while loading makes progress
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 30, timeoutSeconds: 5, failureThreshold: 6}
          args:
            - directory
            - --bind=tcp://0.0.0.0:7400
            - --advertise=tcp://pinfold-directory:7400
            - --metrics=0.0.0.0:9400
            - --key=/etc/pinfold/directory.key
          env:
            - {name: PINFOLD_CONFIG, value: /etc/pinfold/pinfold.toml}
            - {name: PINFOLD_DIRECTORY_DATA, value: "/var/lib/pinfold/directory"}
            - {name: PINFOLD_KEYS_FILE, value: "/etc/pinfold/admin.key"}
          ports: [{name: pinfold, containerPort: 7400}, {name: metrics, containerPort: 9400}]
          volumeMounts:
            - {name: keys, mountPath: /etc/pinfold}
            - {name: data, mountPath: /var/lib/pinfold}
      volumes:
        - name: keys
          secret:
            secretName: "pinfold"
            defaultMode: 0440
            items:
              - {key: directory.key, path: directory.key}
              - {key: admin.key, path: admin.key}
              - {key: allowed, path: allowed}
              - {key: pinfold.toml, path: pinfold.toml}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "20Gi"}}
