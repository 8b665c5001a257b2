{{- /* One Ingress for each backend, because controllers take the backend's protocol from an annotation. */ -}}
{{- $backends := list
  (dict "ingress" .Values.ingress "component" "server" "suffix" "-console" "port" "console" "path" .Values.console.publicPath)
  (dict "ingress" .Values.apiIngress "component" "server" "suffix" "" "port" "api")
  (dict "ingress" .Values.ui.ingress "component" "ui" "suffix" "-ui" "port" "http") -}}
{{- range $backend := $backends }}
{{- with $backend.ingress }}
{{- if .enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "bristlecone.metadata" (list $ $backend.component $backend.suffix .) | nindent 2 }}
spec:
  {{- include "bristlecone.fields" (list (dict "ingressClassName" .className "tls" .tls) "ingressClassName" "tls") | indent 2 }}
  rules:
    {{- range .hosts }}
    - host: {{ quote .host }}
      http:
        paths:
          {{- range .paths | default (list dict) }}
          - path: {{ coalesce .path $backend.path "/" | quote }}
            pathType: {{ .pathType | default "Prefix" }}
            backend:
              service:
                name: {{ include "bristlecone.fullname" $ }}{{ $backend.suffix }}
                port: {name: {{ $backend.port }}}
          {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
