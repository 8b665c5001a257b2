{{- if include "bristlecone.createsServiceAccount" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata := include "bristlecone.metadata" (list . "server" "" .Values.serviceAccount) | fromYaml }}
  {{- set $metadata "name" (include "bristlecone.serviceAccount" .) | toYaml | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
