{{- $monitor := .Values.metrics.serviceMonitor }}
{{- if $monitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "bristlecone.metadata" (list . "server" "" $monitor) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "bristlecone.selectorLabels" (list . "server") | nindent 6 }}
  endpoints:
    # Only the headless Service has this port, so pods that are not ready are scraped too.
    - port: metrics
      interval: {{ $monitor.interval }}
      {{- include "bristlecone.fields" (list $monitor "scrapeTimeout" "metricRelabelings") | indent 6 }}
      # Otherwise the Kubernetes namespace would take the label `namespace` from the Temporal namespace.
      honorLabels: true
      relabelings:
        - action: replace
          targetLabel: job
          replacement: {{ include "bristlecone.job" . | quote }}
        {{- with $monitor.relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- if include "bristlecone.metricsSecure" . }}
      scheme: https
      authorization:
        credentials:
          name: {{ quote $monitor.apiKeySecret }}
          key: key
      tlsConfig:
        serverName: {{ include "bristlecone.serverName" . }}
        {{- with .Values.tls.caKey }}
        ca:
          secret:
            name: {{ include "bristlecone.tlsSecret" $ | quote }}
            key: {{ quote . }}
        {{- end }}
      {{- end }}
{{- end }}
