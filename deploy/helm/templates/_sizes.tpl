{{/* The bytes of a pinfold size or a Kubernetes quantity. Takes the value's name and the value. */}}
{{- define "pinfold.bytes" -}}
{{- $text := index . 1 | toString | lower | nospace | replace "_" "" }}
{{- $pattern := `^\+?((?:\d+\.?\d*|\.\d+)(?:e[+-]?\d+)?)([kmgtpe]?)(i?)(?:b|bytes)?$` }}
{{- if not (regexMatch $pattern $text) }}{{ fail (printf "%s must be a size such as 64Gi, not %v" (first .) (last .)) }}{{ end }}
{{- $bytes := regexReplaceAll $pattern $text "${1}" | float64 }}
{{- range get (dict "" 0 "k" 1 "m" 2 "g" 3 "t" 4 "p" 5 "e" 6) (regexReplaceAll $pattern $text "${2}") | until }}
  {{- $bytes = mulf $bytes (ternary 1024 1000 (contains "i" $text)) }}
{{- end }}
{{- int64 $bytes }}
{{- end }}

{{/* Bytes as a quantity, rounded up to whole GiB. */}}
{{- define "pinfold.gibibytes" }}{{ div (add . 1073741823) 1073741824 }}Gi{{ end }}

{{/* The SSD tier's size for `auto`: the default, or the larger size of the installed nodes. Takes their workload. */}}
{{- define "pinfold.autoSsd" -}}
{{- $size := "50GiB" }}
{{- range dig "spec" "template" "spec" "containers" list . }}
  {{- range .env }}
    {{- if and (eq .name "PINFOLD_NODE_SSD") .value }}
      {{- $installedBytes := include "pinfold.bytes" (list .name .value) | int64 }}
      {{- $defaultBytes := include "pinfold.bytes" (list "nodes.ssd" $size) | int64 }}
      {{- if gt $installedBytes $defaultBytes }}{{ $size = .value }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $size }}
{{- end }}

{{/* Replace each `auto` in a cell's `nodes`, and refuse limits below the tiers. Takes the root and the cell. */}}
{{- define "pinfold.sizeNodes" -}}
{{- $root := index . 0 }}{{ $cell := index . 1 }}{{ $nodes := $cell.nodes }}{{ $settings := $root.Values.settings | default dict }}
{{- $workloadKind := ternary "DaemonSet" "StatefulSet" $nodes.perHost }}
{{- $workload := lookup "apps/v1" $workloadKind $root.Release.Namespace (printf "%s-node" $cell.prefix) }}
{{- /* Helm forgets the values that an upgrade does not repeat, and a smaller tier would evict. */}}
{{- if eq (toString $nodes.ssd) "auto" }}{{ $_ := set $nodes "ssd" (include "pinfold.autoSsd" $workload) }}{{ end }}
{{- $dram := include "pinfold.bytes" (list "nodes.dram" (dig "node.dram" $nodes.dram $settings)) | int64 }}
{{- $ssd := include "pinfold.bytes" (list "nodes.ssd" (dig "node.ssd" $nodes.ssd $settings)) | int64 }}

{{- /* A claim template cannot change, and the operator may have expanded its claims. */}}
{{- $installed := list }}
{{- if $nodes.persistent }}{{ $installed = dig "spec" "volumeClaimTemplates" list $workload }}{{ end }}
{{- if eq $nodes.storage "auto" }}
  {{- /* 55Gi is the claim of earlier charts, which a renderer without cluster access must keep. */}}
  {{- $least := ternary 59055800320 1 (not (empty $nodes.persistent)) }}
  {{- $_ := set $nodes "storage" (include "pinfold.gibibytes" (max $least (add $ssd (div $ssd 10)))) }}
  {{- range $installed }}{{ $_ := set $nodes "storage" .spec.resources.requests.storage }}{{ end }}
{{- else if and (not $installed) (not $nodes.hostPath) (lt (include "pinfold.bytes" (list "nodes.storage" $nodes.storage) | int64) $ssd) }}
  {{- fail (printf "nodes.storage (%s) is smaller than the SSD tier: raise it, or set it to auto" $nodes.storage) }}
{{- end }}

{{- $requests := ($nodes.resources).requests | default dict }}{{ $limits := ($nodes.resources).limits | default dict }}
{{- $isOnPodDisk := not (or $nodes.persistent $nodes.hostPath) }}
{{- $memory := include "pinfold.gibibytes" (add $dram (max 2147483648 (add (div $dram 16) (div $ssd 512)))) }}
{{- $needs := dict "memory" (list $memory (add $dram 134217728)) "ephemeral-storage" (ternary (list $nodes.storage $ssd) (list "0" 0) $isOnPodDisk) }}
{{- range $resource, $need := $needs }}
  {{- $auto := first $need }}{{ $autoBytes := include "pinfold.bytes" (list $resource $auto) | int64 }}
  {{- range $kind, $given := dict "limits" $limits "requests" $requests }}
    {{- $name := printf "nodes.resources.%s.%s" $kind $resource }}{{ $value := get $given $resource }}
    {{- if and $value (ne (toString $value) "auto") }}
      {{- $bytes := include "pinfold.bytes" (list $name $value) | int64 }}
      {{- if and (eq $kind "limits") (lt $bytes (int64 (last $need))) }}
        {{- fail (printf "%s (%v) is too small for the node's tiers: raise it, or set it to auto" $name $value) }}
      {{- end }}
      {{- /* A request must not exceed its limit. */}}
      {{- if eq (eq $kind "limits") (lt $bytes $autoBytes) }}{{ $auto = $value }}{{ end }}
    {{- end }}
  {{- end }}
  {{- range list $limits $requests }}
    {{- if eq (get . $resource | toString) "auto" }}
      {{- if $autoBytes }}{{ $_ := set . $resource $auto }}{{ else }}{{ $_ := unset . $resource }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
