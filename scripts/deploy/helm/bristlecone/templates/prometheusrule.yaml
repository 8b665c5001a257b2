{{- $options := .Values.metrics.prometheusRule }}
{{- if $options.enabled }}
{{- $file := .Files.Get "alerts.yaml" | replace `job=~".*bristlecone.*"` (printf "job=%q" (include "bristlecone.job" .)) }}
{{- $group := first (fromYaml $file).groups }}
{{- $names := list }}
{{- $rules := list }}
{{- range $rule := $group.rules }}
{{- $names = append $names $rule.alert }}
{{- /* An AlertmanagerConfig matches only the alerts that have the label of its own Kubernetes namespace. */}}
{{- $_ := set $rule.labels "namespace" (include "bristlecone.namespace" $) }}
{{- with $options.runbookUrl }}
{{- $_ := set $rule.annotations "runbook_url" (replace "docs/operate/runbook.md" . $rule.annotations.runbook_url) }}
{{- end }}
{{- if not (has $rule.alert $options.disabled) }}
{{- $rules = append $rules $rule }}
{{- end }}
{{- end }}
{{- range $options.disabled }}
{{- if not (has . $names) }}
{{- fail (printf "metrics.prometheusRule.disabled: there is no alert %s. Choose from %s" . (sortAlpha $names | join ", ")) }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "bristlecone.metadata" (list . "server" "" $options) | nindent 2 }}
spec:
  groups:
    - name: {{ $group.name }}
      rules: {{- toYaml $rules | nindent 8 }}
{{- end }}
