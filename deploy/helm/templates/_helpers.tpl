{{- define "pinfold.name" -}}
{{ ternary .Release.Name (printf "%s-pinfold" .Release.Name) (contains "pinfold" .Release.Name) }}
{{- end }}

{{/* The cells as JSON, each with its object name prefix and its merged `directory` and `nodes`. */}}
{{- define "pinfold.cells" -}}
{{- $cells := dict }}
{{- range .Values.cells | default (list (dict "name" "")) }}
  {{- $cell := dict "name" .name "prefix" (printf "%s-%s" (include "pinfold.name" $) .name | trimSuffix "-") }}
  {{- range $part, $own := dict "directory" .directory "nodes" .nodes }}
    {{- $merged := deepCopy (get $.Values $part) }}
    {{- range $key, $value := $own }}{{ $_ := set $merged $key $value }}{{ end }}
    {{- $_ := set $cell $part $merged }}
  {{- end }}
  {{- $_ := set $cell "hostNetwork" $cell.nodes.perHost }}
  {{- with $cell.nodes.shareWith }}
    {{- if ne . ($cell.nodes.tenant | default .) }}{{ fail "nodes.shareWith and nodes.tenant name different tenants" }}{{ end }}
    {{- $_ := set $cell.nodes "tenant" . }}{{ $_ := set $cell.nodes "perHost" true }}
  {{- end }}
  {{- if hasKey $cells .name }}{{ fail (printf "cells lists %s twice" .name) }}{{ end }}
  {{- if gt (len $cell.prefix) 42 }}{{ fail (printf "%s exceeds 42 characters: shorten the release or cell name" $cell.prefix) }}{{ end }}
  {{- if and .name (gt (int $cell.directory.replicas) 1) (not $.Values.etcd.endpoints) }}
    {{- fail "standbys need etcd: set etcd.endpoints, or directory.replicas=1" }}
  {{- end }}
  {{- if and $cell.nodes.hostPath (not $cell.nodes.perHost) }}
    {{- fail "nodes.hostPath needs nodes.perHost or nodes.shareWith: otherwise use nodes.persistent with a local storage class" }}
  {{- end }}
  {{- if $cell.nodes.perHost }}
    {{- /* Kubernetes gives this toleration only to pods that request a GPU. */}}
    {{- $gpuHosts := dict "key" "nvidia.com/gpu" "operator" "Exists" "effect" "NoSchedule" }}
    {{- $_ := set $cell.nodes "tolerations" (append ($cell.nodes.tolerations | default list) $gpuHosts | uniq) }}
    {{- if not $cell.nodes.tenant }}{{ fail "with access keys, only one tenant can map a node's memory: set nodes.tenant" }}{{ end }}
    {{- if or $cell.nodes.persistent (not .name) }}{{ fail "nodes.shareWith or nodes.perHost needs a cell, and cannot be combined with nodes.persistent" }}{{ end }}
    {{- range $cells }}
      {{- if and .nodes.perHost (or (not .nodes.nodeSelector) (not $cell.nodes.nodeSelector) (deepEqual .nodes.nodeSelector $cell.nodes.nodeSelector)) }}
        {{- fail "a host can run one node: give each cell its own nodes.nodeSelector" }}
      {{- end }}
    {{- end }}
    {{- if and $cell.hostNetwork $.Values.networkPolicy.enabled (not $.Values.networkPolicy.hostCIDRs) }}
      {{- fail "nodes.perHost uses the hosts' addresses: set networkPolicy.hostCIDRs" }}
    {{- end }}
  {{- end }}
  {{- $_ := set $cells .name $cell }}
{{- end }}
{{- toJson $cells }}
{{- end }}

{{/* The cell list, in which Kubernetes fills in the directories' public key. Takes the root and the cells. */}}
{{- define "pinfold.cellList" -}}
{{- $entries := list }}{{ $root := index . 0 }}
{{- range $cell := index . 1 }}
  {{- range until (int $cell.directory.replicas) }}
    {{- $entries = append $entries (printf "%s=tcp://%s-directory-%d.%s-directory.%s.svc:7400#$(DIRECTORY_KEY)" $cell.name $cell.prefix . $cell.prefix $root.Release.Namespace) }}
  {{- end }}
{{- end }}
{{- join "," $entries }}
{{- end }}

{{- define "pinfold.socketFolder" }}/run/pinfold/{{ .Release.Namespace }}/{{ .Release.Name }}{{ end }}

{{- define "pinfold.socketVolume" -}}
{name: pinfold-sockets, hostPath: {path: {{ include "pinfold.socketFolder" . }}, type: DirectoryOrCreate}}
{{- end }}

{{/* The default is in the ephemeral range, which the firewalls of existing releases allow. */}}
{{- define "pinfold.streamPort" }}{{ dig "node.stream_port" 37401 (.Values.settings | default dict) | int }}{{ end }}

{{- define "pinfold.any" }}{{ ternary "[::]" "0.0.0.0" .Values.ipv6 }}{{ end }}

{{/*
The environment of a server, its hooks and `kubectl exec`. Takes the root, the cell, the server's own settings, and "directory" or "nodes".
Any change restarts the pod, so it has only what this server uses. Commands in a directory's pod must reach every cell.
*/}}
{{- define "pinfold.env" -}}
{{- $root := index . 0 }}{{ $cell := index . 1 }}{{ $settings := index . 2 }}{{ $values := $root.Values }}
{{- $isNode := eq (index . 3) "nodes" }}
{{- if $cell.name -}}
- {name: DIRECTORY_KEY, valueFrom: {secretKeyRef: {name: {{ $values.keysSecret | quote }}, key: directory.pub}}}
  {{- $_ := set $settings "site.cell" $cell.name }}
  {{- $_ := set $settings "client.endpoints" (include "pinfold.cellList" (list $root (ternary (list $cell) (include "pinfold.cells" $root | fromJson) $isNode))) }}
{{- else -}}
- {name: PINFOLD_CONFIG, value: /etc/pinfold/pinfold.toml}
{{- end }}
{{- $unused := ternary `^((directory|etcd|client)\.|keys\.list$)` `^node\.` $isNode }}
{{- range $path, $value := $values.settings }}
  {{- /* Every process checks that the heartbeat is shorter than the lease. */}}
  {{- $isPaired := and (hasKey $values.settings "node.heartbeat") (has $path (list "node.heartbeat" "directory.node_lease")) }}
  {{- if or $isPaired (eq $path "client.endpoints") (not (regexMatch $unused $path)) }}{{ $_ := set $settings $path $value }}{{ end }}
{{- end }}
{{- range $path, $value := $settings }}
  {{- if kindIs "float64" $value }}{{ $value = toJson $value }}{{ else if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
- {name: PINFOLD_{{ replace "." "_" $path | upper }}, value: {{ quote $value }}}
{{- end }}
{{- $stores := list }}
{{- range $name, $store := $values.stores }}
  {{- $option := ternary (ternary ",zstd" "" (eq (toString $store.compression) "zstd")) (printf ",%s" $store.capacity) $isNode }}
  {{- $stores = append $stores (printf "%s=%s%s%s" $name (trimSuffix "/" $store.path) (ternary "" "/{cell}" (empty $cell.name)) $option) }}
{{- end }}
{{- with $stores }}
- {name: PINFOLD_STORES, value: {{ join ";" . | quote }}}
{{- end }}
{{- range (get $cell (index . 3)).extraEnv }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* A pod's labels and annotations. Takes the root, the cell's `directory` or `nodes`, and the workload's name. */}}
{{- define "pinfold.podMetadata" -}}
{{- $part := index . 1 -}}
labels: {app: {{ index . 2 }}, {{ include "pinfold.labels" (index . 0) }}{{ range $key, $value := $part.podLabels }}, {{ quote $key }}: {{ quote $value }}{{ end }}}
{{- with $part.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The pod fields that directories and nodes share. Takes the root and the cell's `directory` or `nodes`. */}}
{{- define "pinfold.pod" -}}
{{- $values := (index . 0).Values }}{{ $part := index . 1 -}}
securityContext: {runAsNonRoot: true, runAsUser: {{ int64 $values.user }}, fsGroup: {{ int64 $values.user }}, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- range $key, $value := merge (pick $values "imagePullSecrets" "serviceAccountName") (pick $part "nodeSelector" "tolerations" "priorityClassName" "topologySpreadConstraints") }}
  {{- with $value }}
{{ $key }}: {{ toJson . }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "pinfold.container" -}}
image: {{ (index . 0).Values.image | quote }}
securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
resources: {{ toJson (index . 1).resources }}
startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, failureThreshold: 120, terminationGracePeriodSeconds: 60} # /livez succeeds while loading makes progress
readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
{{- end }}

{{- define "pinfold.claim" -}}
volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ quote .storage }}}}
      {{- with .storageClassName }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}

{{- define "pinfold.labels" }}app.kubernetes.io/name: pinfold, app.kubernetes.io/instance: {{ quote .Release.Name }}{{ end }}
