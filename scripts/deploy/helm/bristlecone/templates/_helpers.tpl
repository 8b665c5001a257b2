{{/*
The StatefulSet's name, and the prefix of all others. It must be a DNS label that starts with a letter, and Kubernetes
cannot create the pods if it exceeds 52 characters. A name that has to be adapted gets a hash, to keep it unique.
*/}}
{{- define "bristlecone.fullname" -}}
{{- $name := ternary .Release.Name (printf "%s-bristlecone" .Release.Name) (contains "bristlecone" .Release.Name) -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride -}}
{{- else if regexMatch "^[a-z][-a-z0-9]{0,51}$" $name -}}
{{- $name -}}
{{- else -}}
{{- $label := regexReplaceAll "^([0-9])" ($name | replace "." "-") "b${1}" -}}
{{- printf "%s-%s" ($label | trunc 43 | trimAll "-") (sha256sum $name | trunc 8) -}}
{{- end -}}
{{- end -}}

{{/* Labels for selectors and other immutable fields, so without versions. Takes (list ROOT COMPONENT). */}}
{{- define "bristlecone.selectorLabels" -}}
app.kubernetes.io/name: bristlecone
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* An object's name, namespace and labels. Takes (list ROOT COMPONENT NAME_SUFFIX). */}}
{{- define "bristlecone.metadata" -}}
{{- $root := first . -}}
name: {{ include "bristlecone.fullname" $root }}{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "bristlecone.selectorLabels" (initial .) | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | replace "+" "_" | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
  helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* An image reference. Takes (list IMAGE_VALUES DEFAULT_TAG). */}}
{{- define "bristlecone.image" -}}
{{- $image := first . -}}
{{ $image.repository }}:{{ $image.tag | default (last .) }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end -}}

{{/* The `job` label of the release's metrics. The alerts and the dashboard tell clusters apart by it. */}}
{{- define "bristlecone.job" -}}
{{ .Release.Namespace }}/{{ include "bristlecone.fullname" . }}
{{- end -}}

{{/* The client Service's DNS name. */}}
{{- define "bristlecone.host" -}}
{{ include "bristlecone.fullname" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{/* The domain under which each pod has its name. */}}
{{- define "bristlecone.podDomain" -}}
{{ include "bristlecone.fullname" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The internal addresses of the first pods. They do not depend on `replicas`, so scaling restarts no pod. */}}
{{- define "bristlecone.seeds" -}}
{{- range $ordinal := until (int .Values.bootstrap.expect) -}}
{{ if $ordinal }},{{ end }}{{ include "bristlecone.fullname" $ }}-{{ $ordinal }}.{{ include "bristlecone.podDomain" $ }}:7234
{{- end -}}
{{- end -}}

{{/* The API certificate's names, separated by commas. The wildcard lets it cover any number of pods. */}}
{{- define "bristlecone.dnsNames" -}}
{{- $name := include "bristlecone.fullname" . -}}
{{- $host := include "bristlecone.host" . -}}
{{- $service := list $name (printf "%s.%s" $name .Release.Namespace) $host (printf "%s.%s" $host .Values.clusterDomain) -}}
{{- $pods := include "bristlecone.podDomain" . -}}
{{- $console := printf "%s-console.%s.svc" $name .Release.Namespace -}}
{{- concat $service (list $pods (printf "*.%s" $pods) $console (printf "%s.%s" $console .Values.clusterDomain)) .Values.tls.extraDnsNames | uniq | join "," -}}
{{- end -}}

{{- define "bristlecone.serverName" -}}
{{ .Values.tls.serverName | default (include "bristlecone.host" .) }}
{{- end -}}

{{- define "bristlecone.tlsSecret" -}}
{{- $suffix := ternary "issued-tls" "tls" .Values.tls.certManager.enabled -}}
{{ .Values.tls.existingSecret | default (printf "%s-%s" (include "bristlecone.fullname" .) $suffix) }}
{{- end -}}

{{- define "bristlecone.adminKeySecret" -}}
{{ .Values.auth.existingAdminKeySecret | default (printf "%s-admin-key" (include "bristlecone.fullname" .)) }}
{{- end -}}

{{/* The Secret with the join token, or with the nodes' certificate. */}}
{{- define "bristlecone.nodeSecret" -}}
{{- $generated := printf "%s-join-token" (include "bristlecone.fullname" .) -}}
{{ coalesce .Values.nodeTls.existingCertificateSecret .Values.nodeTls.existingTokenSecret $generated }}
{{- end -}}

{{/* Not empty if the metrics port has TLS and authorization. */}}
{{- define "bristlecone.metricsSecure" -}}
{{ if not (or .Values.insecure .Values.metrics.insecure) }}true{{ end }}
{{- end -}}

{{/* The variables with which the CLI in a pod calls a secure cluster. */}}
{{- define "bristlecone.cliEnv" -}}
- name: BRISTLECONE_API_KEY_FILE
  value: /etc/bristlecone/admin/key
- name: TEMPORAL_TLS_SERVER_NAME
  value: {{ include "bristlecone.serverName" . }}
{{- with .Values.tls.caKey }}
- name: TEMPORAL_TLS_SERVER_CA_CERT_PATH
  value: /etc/bristlecone/tls/{{ . }}
{{- end }}
{{- end -}}

{{/* A NetworkPolicy rule. Takes (list PORT PEERS AUTHENTICATES). */}}
{{- define "bristlecone.ingressRule" -}}
- ports:
    - port: {{ first . }}
{{- if index . 1 }}
  from: {{- toYaml (index . 1) | nindent 4 }}
{{- else if not (last .) }}
  from:
    - podSelector: {}
{{- end }}
{{- end -}}
