# The directory and its volume. Keep `replicas` at 1; ../ha/directories.yml is the variant with a standby.
apiVersion: v1
kind: Service
metadata: {name: pinfold-directory}
spec:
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
  selector: {matchLabels: {app: pinfold-directory}}
  template:
    metadata: {labels: {app: pinfold-directory}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000}
      terminationGracePeriodSeconds: 60
      containers:
        - name: directory
          image: pinfold
          args:
            - directory
            - --bind=tcp://0.0.0.0:7400
            - --advertise=tcp://pinfold-directory:7400
            - --metrics=0.0.0.0:9400
            - --data=/var/lib/pinfold/directory
            - --key=/etc/pinfold/directory.key
          env: # for commands run with `kubectl exec`
            - {name: PINFOLD_CONFIG, value: /etc/pinfold/pinfold.toml}
            - {name: PINFOLD_KEYS_FILE, value: /etc/pinfold/admin.key}
          ports: [{name: pinfold, containerPort: 7400}, {name: metrics, containerPort: 9400}]
          startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, failureThreshold: 120} # a million groups take a minute to load
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 30, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
          resources: {requests: {cpu: "1", memory: 2Gi}}
          volumeMounts: [{name: keys, mountPath: /etc/pinfold}, {name: data, mountPath: /var/lib/pinfold}]
      volumes:
        - name: keys
          secret:
            secretName: pinfold
            defaultMode: 0440
            items:
              - {key: directory.key, path: directory.key}
              - {key: admin.key, path: admin.key}
              - {key: allowed, path: allowed}
              - {key: pinfold.toml, path: pinfold.toml}
  volumeClaimTemplates: # use an SSD: every command waits for a disk sync
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
