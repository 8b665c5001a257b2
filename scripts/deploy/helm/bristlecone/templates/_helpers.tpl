{{/*
The StatefulSet's name, and the prefix of all others. It must be a DNS label that starts with a letter, and Kubernetes
cannot create the pods if it exceeds 52 characters. A name that has to be adapted gets a hash, to keep it unique.
*/}}
{{- define "bristlecone.fullname" -}}
{{- $chart := include "bristlecone.name" . -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name $chart) (contains $chart .Release.Name) -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride -}}
{{- else if regexMatch "^[a-z][-a-z0-9]{0,51}$" $name -}}
{{- $name -}}
{{- else -}}
{{- $label := regexReplaceAll "^([0-9])" ($name | replace "." "-") "b${1}" -}}
{{- printf "%s-%s" ($label | trunc 43 | trimAll "-") (sha256sum $name | trunc 8) -}}
{{- end -}}
{{- end -}}

{{/* The chart's name is its alias in a parent chart, which keeps two copies in one release apart. */}}
{{- define "bristlecone.name" -}}
{{ .Values.nameOverride | default .Chart.Name | lower | replace "_" "-" }}
{{- end -}}

{{- define "bristlecone.namespace" -}}
{{ .Values.namespaceOverride | default .Release.Namespace }}
{{- end -}}

{{/* Labels for selectors and other immutable fields, so without versions. Takes (list ROOT COMPONENT). */}}
{{- define "bristlecone.selectorLabels" -}}
app.kubernetes.io/name: {{ include "bristlecone.name" (first .) | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/*
An object's name, namespace, labels and annotations. Takes (list ROOT COMPONENT NAME_SUFFIX [EXTRA]), where EXTRA may
have `labels` and `annotations`.
*/}}
{{- define "bristlecone.metadata" -}}
{{- $root := first . -}}
{{- $extra := ternary (last .) dict (eq (len .) 4) -}}
{{- $labels := include "bristlecone.selectorLabels" (slice . 0 2) | fromYaml -}}
{{- $_ := set $labels "app.kubernetes.io/version" ($root.Chart.AppVersion | replace "+" "_") -}}
{{- $_ = set $labels "app.kubernetes.io/managed-by" $root.Release.Service -}}
{{- $_ = set $labels "helm.sh/chart" (printf "bristlecone-%s" $root.Chart.Version | replace "+" "_") -}}
name: {{ include "bristlecone.fullname" $root }}{{ index . 2 }}
namespace: {{ include "bristlecone.namespace" $root | quote }}
{{ include "bristlecone.labelsAndAnnotations" (list $root $labels $extra.labels $extra.annotations) }}
{{- end -}}

{{/* A pod's labels and annotations. Takes (list ROOT COMPONENT VALUES), where VALUES has podLabels and podAnnotations. */}}
{{- define "bristlecone.podMetadata" -}}
{{- $labels := include "bristlecone.selectorLabels" (initial .) | fromYaml -}}
{{ include "bristlecone.labelsAndAnnotations" (list (first .) $labels (last .).podLabels (last .).podAnnotations) }}
{{- end -}}

{{/* Adds the common ones. Takes (list ROOT OWN_LABELS LABELS ANNOTATIONS). */}}
{{- define "bristlecone.labelsAndAnnotations" -}}
{{- $values := (first .).Values -}}
{{- $own := index . 1 -}}
{{- $given := merge dict (index . 2 | default dict) ($values.commonLabels | default dict) -}}
{{- range $key, $_ := $own -}}
{{- if hasKey $given $key }}{{ fail (printf "the chart sets the label %s itself. Remove it" $key) }}{{ end -}}
{{- end -}}
labels: {{- merge $own $given | toYaml | nindent 2 }}
{{- with merge dict (last . | default dict) ($values.commonAnnotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The fields of MAP that have one of the KEYS and are not empty, each on a new line. Takes (list MAP KEYS...). */}}
{{- define "bristlecone.fields" -}}
{{- range $key := rest . }}
{{- with get (first $ | default dict) $key }}
{{ toYaml (dict $key .) }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The fields that all pods have. */}}
{{- define "bristlecone.podSpec" -}}
automountServiceAccountToken: false
# Service links would set variables such as BRISTLECONE_PORT and TEMPORAL_UI_PORT.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- $secrets := list }}
{{- range concat (.Values.imagePullSecrets | default list) ((.Values.global).imagePullSecrets | default list) }}
{{- $secrets = append $secrets (kindIs "string" . | ternary (dict "name" .) .) }}
{{- end }}
{{- with uniq $secrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- include "bristlecone.fields" (list .Values "priorityClassName" "schedulerName" "runtimeClassName" "dnsPolicy" "dnsConfig" "hostAliases") }}
{{- end -}}

{{/* A hook's Job, up to its containers. Takes (list ROOT COMPONENT NAME_SUFFIX ANNOTATIONS). */}}
{{- define "bristlecone.hookJob" -}}
{{- $root := first . -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A job that failed stays, for its log. */}}
  {{- $annotations := merge (dict "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded") (last .) }}
  {{- include "bristlecone.metadata" (append (initial .) (dict "annotations" $annotations)) | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata: {{- include "bristlecone.podMetadata" (list $root (index . 1) $root.Values.jobs) | nindent 6 }}
    spec:
      restartPolicy: Never
      {{- include "bristlecone.podSpec" $root | nindent 6 }}
      {{- include "bristlecone.fields" (list $root.Values "nodeSelector" "tolerations") | indent 6 }}
      {{- with ($root.Values.affinity).nodeAffinity }}
      affinity:
        nodeAffinity: {{- toYaml . | nindent 10 }}
      {{- end }}
{{- end -}}

{{/* The service account of the server's pods. Empty for the namespace's default one. */}}
{{- define "bristlecone.serviceAccount" -}}
{{- $account := .Values.serviceAccount -}}
{{ $account.name | default (include "bristlecone.createsServiceAccount" . | empty | ternary "" (include "bristlecone.fullname" .)) }}
{{- end -}}

{{/* Not empty if the chart creates that account. The permission to read nodes never goes to the default one. */}}
{{- define "bristlecone.createsServiceAccount" -}}
{{- $account := .Values.serviceAccount -}}
{{ if or $account.create (and (not $account.name) (eq (include "bristlecone.localitySource" .) "node")) }}true{{ end }}
{{- end -}}

{{/* Where pods get their zone and region: pod, node or none. Since 1.35, Kubernetes copies those labels to each pod. */}}
{{- define "bristlecone.localitySource" -}}
{{- $automatic := semverCompare ">=1.35.0-0" .Capabilities.KubeVersion.Version | ternary "pod" "node" -}}
{{ eq .Values.locality.source "auto" | ternary $automatic .Values.locality.source }}
{{- end -}}

{{/* An image reference. Takes (list ROOT IMAGE_VALUES DEFAULT_TAG). */}}
{{- define "bristlecone.image" -}}
{{- $image := index . 1 -}}
{{- $repository := $image.repository -}}
{{- with $image.registry | default ((first .).Values.global).imageRegistry -}}
{{- /* By Docker's rule, the first part of a name is a registry if it has a dot or a port, or is localhost. */ -}}
{{- $repository = printf "%s/%s" (trimSuffix "/" .) (regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" $repository "") -}}
{{- end -}}
{{- /* Helm reads a tag of digits as a number, and would print a long one with an exponent. */ -}}
{{- $tag := kindIs "string" $image.tag | ternary $image.tag (int64 $image.tag | toString) -}}
{{ $repository }}:{{ $tag | default (last .) }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end -}}

{{/* The `job` label of the release's metrics. The alerts and the dashboard tell clusters apart by it. */}}
{{- define "bristlecone.job" -}}
{{ include "bristlecone.namespace" . }}/{{ include "bristlecone.fullname" . }}
{{- end -}}

{{/* The client Service's DNS name. */}}
{{- define "bristlecone.host" -}}
{{ include "bristlecone.fullname" . }}.{{ include "bristlecone.namespace" . }}.svc
{{- end -}}

{{/* The domain under which each pod has its name. */}}
{{- define "bristlecone.podDomain" -}}
{{ include "bristlecone.fullname" . }}-headless.{{ include "bristlecone.namespace" . }}.svc.{{ .Values.clusterDomain }}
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
{{- $service := list $name (printf "%s.%s" $name (include "bristlecone.namespace" .)) $host (printf "%s.%s" $host .Values.clusterDomain) -}}
{{- $pods := include "bristlecone.podDomain" . -}}
{{- $console := printf "%s-console.%s.svc" $name (include "bristlecone.namespace" .) -}}
{{- concat $service (list $pods (printf "*.%s" $pods) $console (printf "%s.%s" $console .Values.clusterDomain)) .Values.tls.extraDnsNames | uniq | join "," -}}
{{- end -}}

{{/* The address at which jobs and the Web UI call the cluster. */}}
{{- define "bristlecone.address" -}}
{{ include "bristlecone.host" . }}:{{ .Values.service.port }}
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
