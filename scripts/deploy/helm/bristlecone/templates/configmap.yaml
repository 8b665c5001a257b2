apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "bristlecone.metadata" (list . "server" "") | nindent 2 }}
data:
  dynamic.yaml: |
    {{- toYaml .Values.dynamicConfig | nindent 4 }}
  {{- if not .Values.insecure }}
  auth.toml: |
    # Rendered from the values under `auth`.
    {{- with .Values.auth.jwt }}{{ toToml (dict "jwt" .) | nindent 4 }}{{ end }}
    {{- with .Values.auth.certificate }}{{ toToml (dict "certificate" .) | nindent 4 }}{{ end }}
    {{- with .Values.auth.apiKeys }}{{ toToml (dict "api-keys" .) | nindent 4 }}{{ end }}
    {{- with .Values.auth.console }}{{ toToml (dict "console" .) | nindent 4 }}{{ end }}
  {{- end }}
