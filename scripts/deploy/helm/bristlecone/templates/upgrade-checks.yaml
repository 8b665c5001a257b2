{{- /*
Two jobs that stop an upgrade before it changes a pod or its configuration. Argo CD is told to skip them, because it
would also run them before the first install.
*/ -}}

{{- /* Takes (list ROOT NAME_SUFFIX WEIGHT). The generated Secrets have weight 0. */ -}}
{{- define "bristlecone.checkMetadata" -}}
{{ include "bristlecone.metadata" (list (first .) "upgrade-check" (index . 1)) }}
annotations:
  helm.sh/hook: pre-upgrade
  helm.sh/hook-weight: {{ last . | quote }}
  # A job that failed stays, for its log.
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  argocd.argoproj.io/hook: Skip
{{- end -}}

{{- /* A job up to the fields of its pod that differ. Takes the same list. */ -}}
{{- define "bristlecone.checkJob" -}}
{{- $root := first . -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "bristlecone.checkMetadata" . | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "bristlecone.selectorLabels" (list $root "upgrade-check") | nindent 8 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml $root.Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "serviceAccountName" "nodeSelector" "tolerations" }}
      {{- with get $root.Values $key }}
      {{- toYaml (dict $key .) | nindent 6 }}
      {{- end }}
      {{- end }}
      {{- $name := include "bristlecone.fullname" $root }}
      {{- if and $root.Values.serviceAccountAnnotations (lookup "v1" "ServiceAccount" $root.Release.Namespace $name) }}
      serviceAccountName: {{ $name }}
      {{- end }}
{{- end -}}

{{- if and .Release.IsUpgrade .Values.replicas }}
{{- $name := include "bristlecone.fullname" . }}
{{- $namespace := .Release.Namespace }}
{{- $pod := (include (print .Template.BasePath "/statefulset.yaml") . | fromYaml).spec.template.spec }}
{{- $node := first $pod.containers }}
{{- $common := pick $node "image" "imagePullPolicy" "securityContext" "terminationMessagePolicy" }}
{{- /* The limit is the node's, because its flags are derived from it. */}}
{{- $_ := set $common "resources" (dict "requests" (dict "cpu" "10m" "memory" "64Mi") "limits" (pick $node.resources.limits "memory")) }}

{{- $live := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- if and .Values.upgradeChecks.health (dig "spec" "replicas" 0 $live) }}
{{- /* This uses the credentials of the running pods, which the upgrade may replace. */}}
{{- $running := $live.spec.template.spec }}
{{- $env := list }}
{{- range (first $running.containers).env }}
{{- if regexMatch "^(BRISTLECONE_API_KEY_FILE|TEMPORAL_TLS_SERVER_.*)$" .name }}{{ $env = append $env . }}{{ end }}
{{- end }}
{{- $volumes := list }}
{{- $hasCredentials := true }}
{{- range $running.volumes }}
{{- if and .secret (has .name (list "admin" "tls")) }}
{{- $volumes = append $volumes . }}
{{- /* A generated Secret is rotated by deleting it before an upgrade. */}}
{{- if not (lookup "v1" "Secret" $namespace .secret.secretName) }}{{ $hasCredentials = false }}{{ end }}
{{- end }}
{{- end }}
{{- if $hasCredentials }}
---
{{ include "bristlecone.checkJob" (list . "-health" -1) }}
      containers:
        - name: health
          {{- toYaml $common | nindent 10 }}
          command:
            - /bin/sh
            - -c
            # An election must not fail the upgrade.
            - |
              for try in 1 2 3 4 5 6 7 8 9 10; do report=$(bristlecone "$@" 2>&1) && exit; sleep 2; done
              echo "$report"
              echo "If this upgrade is meant to repair the cluster, repeat it with --set upgradeChecks.health=false"
              exit 1
            - sh
          args: [cluster, health, --allow-too-few-nodes, "--address={{ include "bristlecone.host" . }}:7233"]
          env: {{- toYaml $env | nindent 12 }}
          volumeMounts:
            {{- range $volumes }}
            - {name: {{ .name }}, mountPath: /etc/bristlecone/{{ .name }}, readOnly: true}
            {{- end }}
      volumes: {{- toYaml $volumes | nindent 8 }}
{{- end }}
{{- end }}

{{- /* cert-manager issues the first certificate only after the upgrade that turns it on. */}}
{{- $awaitsCertificate := and .Values.tls.certManager.enabled (not (lookup "v1" "Secret" $namespace (include "bristlecone.tlsSecret" .))) }}
{{- if and .Values.upgradeChecks.config (not $awaitsCertificate) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "bristlecone.checkMetadata" (list . "-validate" 0) | nindent 2 }}
data: {{- (include (print .Template.BasePath "/configmap.yaml") . | fromYaml).data | toYaml | nindent 2 }}
---
{{ include "bristlecone.checkJob" (list . "-validate" 1) }}
      containers:
        - name: validate
          {{- merge (pick $node "env" "envFrom" "volumeMounts") $common | toYaml | nindent 10 }}
          # Exit code 2 stands for warnings, with which a node starts.
          command: [/bin/sh, -c, 'bristlecone "$@" || [ $? -eq 2 ]', sh]
          args: {{- concat (list "config" "validate") (rest $node.args) | toYaml | nindent 12 }}
      volumes:
        - {name: data, emptyDir: {}}
        - {name: config, configMap: {name: {{ $name }}-validate}}
        {{- range $pod.volumes }}
        {{- if ne .name "config" }}{{ list . | toYaml | nindent 8 }}{{ end }}
        {{- end }}
{{- end }}
{{- end }}
