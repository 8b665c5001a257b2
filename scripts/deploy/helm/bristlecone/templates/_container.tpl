{{/*
What the server's container has in common with the one that restores its data. Takes (list ROOT SECRETS), where SECRETS
maps the names of volumes to those of Secrets.
*/}}
{{- define "bristlecone.nodeContainer" -}}
{{- $secrets := last . -}}
{{- with first . -}}
image: {{ include "bristlecone.image" (list . .Values.image .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
env:
  - name: POD_NAME
    valueFrom:
      fieldRef:
        fieldPath: metadata.name
  - name: MEMORY_LIMIT_BYTES
    valueFrom:
      resourceFieldRef:
        resource: limits.memory
  {{- if eq (include "bristlecone.localitySource" .) "pod" }}
  {{- range $label := list "region" "zone" }}
  - name: POD_{{ upper $label }}
    valueFrom:
      fieldRef:
        fieldPath: metadata.labels['topology.kubernetes.io/{{ $label }}']
  {{- end }}
  {{- end }}
  {{- if not .Values.insecure }}
  # For `kubectl exec POD -- bristlecone cluster …`.
  {{- include "bristlecone.cliEnv" . | nindent 2 }}
  {{- end }}
  {{- if .Values.backup.existingKeySecret }}
  - name: BRISTLECONE_BACKUP_KEY_FILE
    value: /etc/bristlecone/backup/key
  {{- end }}
  {{- if .Values.archival.existingKeySecret }}
  - name: BRISTLECONE_ARCHIVAL_KEY_FILE
    value: /etc/bristlecone/archival/key
  {{- end }}
  {{- range $name, $value := .Values.objectStorage.env }}
  - name: {{ quote $name }}
    value: {{ quote $value }}
  {{- end }}
  {{- with .Values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- $sources := .Values.extraEnvFrom | default list }}
{{- with .Values.objectStorage.existingEnvSecret }}
{{- $sources = prepend $sources (dict "secretRef" (dict "name" .)) }}
{{- end }}
{{- with $sources }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
# `kubectl describe pod` then shows why a node refused to start.
terminationMessagePolicy: FallbackToLogsOnError
resources: {{- toYaml .Values.resources | nindent 2 }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
# Whole directories: the kubelet never updates a file that is mounted with subPath.
volumeMounts:
  - {name: data, mountPath: /var/lib/bristlecone}
  - {name: config, mountPath: /etc/bristlecone/config, readOnly: true}
  {{- range $volume, $_ := $secrets }}
  - {name: {{ $volume }}, mountPath: /etc/bristlecone/{{ $volume }}, readOnly: true}
  {{- end }}
  {{- if .Values.objectStorage.existingClaim }}
  - {name: shared, mountPath: /mnt/bristlecone}
  {{- end }}
  {{- with .Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end -}}
{{- end -}}
