{{- $rules := .Values.metrics.prometheusRule }}
{{- if $rules.enabled }}
{{- $alerts := .Files.Get "alerts.yaml" | fromYaml }}
{{- range $rules.disabled }}
{{- if not (hasKey $alerts .) }}
{{- fail (printf "metrics.prometheusRule.disabled: there is no alert %s. Choose from %s" . (keys $alerts | sortAlpha | join ", ")) }}
{{- end }}
{{- end }}
{{- $service := printf "%s-headless" (include "bristlecone.fullname" .) }}
{{- $selector := printf "{namespace=%q,service=%q}" .Release.Namespace $service }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- $metadata := include "bristlecone.metadata" (list . "server" "") | fromYaml }}
  {{- merge $metadata (dict "labels" $rules.labels) | toYaml | nindent 2 }}
spec:
  groups:
    - name: bristlecone
      rules:
        {{- range $name, $alert := $alerts }}
        {{- if not (has $name $rules.disabled) }}
        - alert: {{ $name }}
          expr: {{ $alert.expr | replace "{}" $selector | quote }}
          for: {{ $alert.for }}
          labels:
            severity: {{ $alert.severity }}
            namespace: {{ quote $.Release.Namespace }}
            service: {{ $service }}
          annotations:
            summary: {{ quote $alert.summary }}
        {{- end }}
        {{- end }}
{{- end }}
