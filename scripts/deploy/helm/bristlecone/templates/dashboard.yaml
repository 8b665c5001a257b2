{{- $dashboard := .Values.metrics.dashboard }}
{{- if $dashboard.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "bristlecone.metadata" (list . "server" "-dashboard" $dashboard) | nindent 2 }}
data:
  bristlecone.json: {{ .Files.Get "dashboard.json" | toJson }}
{{- end }}
