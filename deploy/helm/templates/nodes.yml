{{- range $cell := include "pinfold.cells" . | fromJson }}
{{- $name := printf "%s-node" .prefix }}{{ $nodes := .nodes }}{{ $any := include "pinfold.any" $ }}
{{- include "pinfold.sizeNodes" (list $ $cell) }}
{{- $cellFlag := ternary "" (printf ", --cell=%s" .name) (empty .name) }}
{{- /* NVIDIA's DCGM exporter uses port 9400 of GPU hosts. */}}
{{- $metricsPort := ternary 9401 9400 .hostNetwork }}
{{- $settings := dict "keys.file" "/etc/pinfold/node.key" "node.ephemeral" (not $nodes.persistent) "node.dram" $nodes.dram "node.ssd" $nodes.ssd }}
{{- $_ := set $settings "node.advertise" (ternary "tcp://[$(POD_IP)]:7401" "tcp://$(POD_IP):7401" $.Values.ipv6) }}
{{- /* Kubernetes cannot wait while a flush advances. A disk that ends with the pod needs no long one. */}}
{{- $keepsDisk := not (empty (or $nodes.persistent $nodes.hostPath)) }}
{{- $_ := set $settings "node.stop_limit" (ternary "29m" "20s" $keepsDisk) }}
{{- with $nodes.tenant }}{{ $_ := set $settings "node.tenant" . }}{{ end }}
{{- /* In the host's network, another program may have that port. */}}
{{- if not .hostNetwork }}{{ $_ := set $settings "node.stream_port" (include "pinfold.streamPort" $) }}{{ end }}
{{- $sockets := include "pinfold.socketFolder" $ }}
{{- if $nodes.shareWith }}{{ $_ := set $settings "node.socket_folder" $sockets }}{{ end }}
{{- if not $nodes.perHost }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}}
spec:
  clusterIP: None
  selector: {app: {{ $name }}}
  ports: [{name: pinfold, port: 7401}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: {{ $name }}}}}
{{- end }}
---
apiVersion: apps/v1
kind: {{ ternary "DaemonSet" "StatefulSet" $nodes.perHost }}
metadata: {name: {{ $name }}}
spec:
  {{- if not $nodes.perHost }}
  serviceName: {{ $name }}
  replicas: {{ int $nodes.replicas }}
  podManagementPolicy: Parallel
  {{- end }}
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    metadata:
      {{- include "pinfold.podMetadata" (list $ $nodes $name) | nindent 6 }}
    spec:
      {{- include "pinfold.pod" (list $ $nodes) | nindent 6 }}
      {{- with $nodes.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      {{- if .hostNetwork }}
      hostNetwork: true # engines receive the node's memory over an abstract Unix socket
      dnsPolicy: ClusterFirstWithHostNet
      {{- else if not (or $nodes.perHost $nodes.topologySpreadConstraints) }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: {{ $name }}}}
      {{- end }}
      terminationGracePeriodSeconds: {{ ternary 1800 600 $keepsDisk }} # any drain, and then node.stop_limit
      {{- if $nodes.shareWith }}
      initContainers:
        - name: sockets # the kubelet creates the folder for root
          image: {{ quote $.Values.image }}
          command: [chown, "{{ int64 $.Values.user }}", {{ $sockets }}]
          securityContext: {runAsUser: 0, runAsNonRoot: false, allowPrivilegeEscalation: false, capabilities: {drop: [ALL], add: [CHOWN]}}
          resources: {{ toJson $nodes.resources }}
          volumeMounts: [{name: pinfold-sockets, mountPath: {{ $sockets }}}]
      {{- end }}
      containers:
        - name: node
          {{- include "pinfold.container" (list $ $nodes) | nindent 10 }}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6, terminationGracePeriodSeconds: 60}
          args:
            - node
            {{- with .name }}
            - --cell={{ . }}
            {{- end }}
            - --bind=tcp://{{ $any }}:7401
            - --metrics={{ $any }}:{{ $metricsPort }}
            - --data=/var/lib/pinfold
          env:
            - {name: PINFOLD_NODE_NAME, valueFrom: {fieldRef: {fieldPath: {{ ternary "spec.nodeName" "metadata.name" $nodes.perHost }}}}}
            # Not the pod's DNS name, which appears only after postStart.
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- include "pinfold.env" (list $ $cell $settings "nodes") | nindent 12 }}
            {{- range $variable, $value := dict "AWS_ENDPOINT_URL" $.Values.s3.endpoint "AWS_REGION" $.Values.s3.region }}{{ if $value }}
            - {name: {{ $variable }}, value: {{ quote $value }}}
            {{- end }}{{ end }}
          {{- with $.Values.s3.credentialsSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          {{- if not $nodes.persistent }}
          lifecycle:
            {{- if $nodes.hostPath }}
            # A node that still reads a large disk may be unknown (exit code 6), and then has no drain to end.
            postStart: {exec: {command: [sh, -c, '"$@" || test $? = 6', sh, pinfold, drain, --off, --timeout=5m{{ $cellFlag }}]}}
            {{- else }}
            postStart: {exec: {command: [pinfold, drain, --off, --wait, --timeout=5m{{ $cellFlag }}]}}
            preStop: {exec: {command: [pinfold, drain, --wait, --timeout=9m, --stall=30s{{ $cellFlag }}]}} # the disk ends with the pod
            {{- end }}
          {{- end }}
          ports: [{name: pinfold, containerPort: 7401}, {name: metrics, containerPort: {{ $metricsPort }}}]
          volumeMounts:
            {{- if .name }}
            - {name: keys, mountPath: /etc/pinfold}
            {{- else }}
            - {name: keys, mountPath: /etc/pinfold/pinfold.toml, subPath: pinfold.toml}
            - {name: keys, mountPath: /etc/pinfold/node.key, subPathExpr: node-$(PINFOLD_NODE_NAME).key}
            {{- end }}
            - {name: data, mountPath: /var/lib/pinfold}
            {{- if $nodes.shareWith }}
            - {name: pinfold-sockets, mountPath: {{ $sockets }}}
            {{- end }}
      volumes:
        {{- if $nodes.shareWith }}
        - {{ include "pinfold.socketVolume" $ }}
        {{- end }}
        - name: keys
          secret:
            secretName: {{ quote $.Values.keysSecret }}
            defaultMode: 0440
            {{- if .name }}
            items: [{key: node.key, path: node.key}]
            {{- end }}
        {{- if $nodes.hostPath }}
        - {name: data, hostPath: {path: {{ quote $nodes.hostPath }}, type: Directory}}
        {{- else if not $nodes.persistent }}
        - {name: data, emptyDir: {sizeLimit: {{ quote $nodes.storage }}}}
        {{- else }}
  {{- include "pinfold.claim" $nodes | nindent 2 }}
        {{- end }}
{{- end }}
