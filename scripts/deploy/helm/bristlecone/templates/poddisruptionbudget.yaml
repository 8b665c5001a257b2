{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "bristlecone.metadata" (list . "server" "") | nindent 2 }}
spec:
  maxUnavailable: {{ .Values.podDisruptionBudget.maxUnavailable }}
  {{- include "bristlecone.fields" (list .Values.podDisruptionBudget "unhealthyPodEvictionPolicy") | indent 2 }}
  selector:
    matchLabels: {{- include "bristlecone.selectorLabels" (list . "server") | nindent 6 }}
{{- end }}
