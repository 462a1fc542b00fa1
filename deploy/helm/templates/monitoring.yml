{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: {{ include "pinfold.name" . }}, labels: {{ toJson .Values.monitoring.labels }}}
spec:
  selector:
    matchLabels: { {{- include "pinfold.labels" . -}} }
  podMetricsEndpoints:
    - port: metrics
      interval: 15s
      relabelings: [{action: replace, targetLabel: job, replacement: pinfold}] # the alerts refer to this job
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {name: {{ include "pinfold.name" . }}, labels: {{ toJson .Values.monitoring.labels }}}
spec:
  {{- .Files.Get "alerts.yml" | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ include "pinfold.name" . }}-dashboard, labels: {grafana_dashboard: "1"}}
data: {pinfold.json: {{ .Files.Get "dashboard.json" | toJson }}}
{{- end }}
