{{- with .Values.networkPolicy }}{{ if .enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: {{ include "pinfold.name" $ }}}
spec:
  podSelector:
    matchLabels: { {{- include "pinfold.labels" $ -}} }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { {{- include "pinfold.labels" $ -}} }
        {{- range .clients }}
        - {{ toJson . }}
        {{- end }}
        {{- range .hostCIDRs }}
        - {ipBlock: {cidr: {{ quote . }}}}
        {{- end }}
      ports:
        - {port: 7400, endPort: 7401}
        {{- with include "pinfold.streamPort" $ | int }}
        - {port: {{ . }}}
        {{- end }}
        {{- if dig "ephemeralPorts" true . }}
        - {port: 32768, endPort: 60999}
        {{- end }}
    {{- with .monitoring }}
    - {from: {{ toJson . }}, ports: [{port: metrics}]}
    {{- end }}
{{- end }}{{ end }}
