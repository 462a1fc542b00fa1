{{- range $cell := include "pinfold.cells" . | fromJson }}
{{- $name := printf "%s-directory" .prefix }}{{ $etcd := $.Values.etcd }}{{ $any := include "pinfold.any" $ }}
{{- $hasStandbys := gt (int .directory.replicas) 1 }}
{{- $settings := dict "keys.file" "/etc/pinfold/admin.key" "directory.data" "/var/lib/pinfold/directory" }}
{{- if $etcd.endpoints }}
  {{- $_ := set $settings "etcd.endpoints" $etcd.endpoints }}
  {{- $_ := set $settings "etcd.prefix" (printf "%s%s" (trimSuffix "/" $etcd.prefix) (ternary "" "/{cell}" (empty .name))) }}
{{- end }}
{{- if $etcd.tlsSecret }}
  {{- $_ := set $settings "etcd.ca_file" "/etc/etcd-tls/ca.crt" }}
  {{- if $etcd.clientCertificate }}
    {{- $_ := set $settings "etcd.cert_file" "/etc/etcd-tls/tls.crt" }}
    {{- $_ := set $settings "etcd.key_file" "/etc/etcd-tls/tls.key" }}
  {{- end }}
{{- end }}
{{- if or $etcd.user $etcd.passwordSecret }}
  {{- $_ := required "etcd.user needs etcd.passwordSecret" $etcd.passwordSecret }}
  {{- $_ := set $settings "etcd.user" (required "etcd.passwordSecret needs etcd.user" $etcd.user) }}
  {{- $_ := set $settings "etcd.password_file" "/etc/etcd-login/password" }}
{{- end }}
{{- $allowsAnonymous := eq (dig "etcd.allow_anonymous" false ($.Values.settings | default dict) | toString) "true" }}
{{- $hasCredentials := or $etcd.user (and $etcd.tlsSecret $etcd.clientCertificate) }}
{{- $isRemote := false }}
{{- range $etcd.endpoints }}{{ $isRemote = or $isRemote (not (regexMatch `^(https?://)?(127\.[0-9.]+|localhost|\[::1\]):` .)) }}{{ end }}
{{- if and $isRemote (not $hasCredentials) (not $allowsAnonymous) }}
  {{- fail "any pod that reaches an etcd without a login could add an admin key: set etcd.user, or etcd.tlsSecret with a client certificate, or settings: {etcd.allow_anonymous: true}" }}
{{- end }}
{{- $secrets := dict "etcd-tls" $etcd.tlsSecret "etcd-login" $etcd.passwordSecret }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}}
spec:
  clusterIP: None # one DNS name per pod
  selector: {app: {{ $name }}}
  ports: [{name: pinfold, port: 7400}]
  publishNotReadyAddresses: true # a directory that cannot commit still serves queries
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}}
spec:
  serviceName: {{ $name }}
  replicas: {{ int .directory.replicas }}
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    metadata:
      {{- include "pinfold.podMetadata" (list $ .directory $name) | nindent 6 }}
    spec:
      {{- include "pinfold.pod" (list $ .directory) | nindent 6 }}
      terminationGracePeriodSeconds: 60
      affinity:
        {{- range $kind, $rules := .directory.affinity }}
        {{ $kind }}: {{ toJson $rules }}
        {{- end }}
        {{- if not (hasKey (.directory.affinity | default dict) "podAntiAffinity") }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {labelSelector: {matchLabels: {app: {{ $name }}}}, topologyKey: kubernetes.io/hostname}
        {{- end }}
      containers:
        - name: directory
          {{- include "pinfold.container" (list $ .directory) | nindent 10 }}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 30, timeoutSeconds: 5, failureThreshold: 6}
          args:
            - directory
            {{- with .name }}
            - --cell={{ . }}
            {{- end }}
            - --bind=tcp://{{ $any }}:7400
            {{- if or .name $hasStandbys }}
            - --advertise=tcp://$(POD).{{ $name }}.$(NAMESPACE).svc:7400
            {{- else }}
            - --advertise=tcp://{{ $name }}:7400
            {{- end }}
            - --metrics={{ $any }}:9400
            - --key=/etc/pinfold/directory.key
          env:
            {{- if or .name $hasStandbys }}
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            {{- end }}
            {{- include "pinfold.env" (list $ $cell $settings "directory") | nindent 12 }}
          ports: [{name: pinfold, containerPort: 7400}, {name: metrics, containerPort: 9400}]
          volumeMounts:
            - {name: keys, mountPath: /etc/pinfold}
            - {name: data, mountPath: /var/lib/pinfold}
            {{- range $volume, $secret := $secrets }}{{ if $secret }}
            - {name: {{ $volume }}, mountPath: /etc/{{ $volume }}}
            {{- end }}{{ end }}
      volumes:
        - name: keys
          secret:
            secretName: {{ quote $.Values.keysSecret }}
            defaultMode: 0440
            items:
              - {key: directory.key, path: directory.key}
              - {key: admin.key, path: admin.key}
              - {key: allowed, path: allowed}
              {{- if not .name }}
              - {key: pinfold.toml, path: pinfold.toml}
              {{- end }}
        {{- range $volume, $secret := $secrets }}{{ if $secret }}
        - {name: {{ $volume }}, secret: {secretName: {{ quote $secret }}, defaultMode: 0440}}
        {{- end }}{{ end }}
  {{- include "pinfold.claim" .directory | nindent 2 }}
{{- if $hasStandbys }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: {{ $name }}}}}
{{- end }}
{{- end }}
