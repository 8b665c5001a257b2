{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "bristlecone.metadata" (list . "server" "") | nindent 2 }}
spec:
  # Also in a large cluster: any two pods may hold two of a shard's three replicas.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "bristlecone.selectorLabels" (list . "server") | nindent 6 }}
{{- end }}
