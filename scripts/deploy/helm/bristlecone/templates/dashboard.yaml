{{- $dashboard := .Values.metrics.dashboard }}
{{- if $dashboard.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $metadata := include "bristlecone.metadata" (list . "server" "-dashboard") | fromYaml }}
  {{- merge $metadata (dict "labels" $dashboard.labels "annotations" $dashboard.annotations) | toYaml | nindent 2 }}
data:
  bristlecone.json: {{ .Files.Get "dashboard.json" | toJson }}
{{- end }}
