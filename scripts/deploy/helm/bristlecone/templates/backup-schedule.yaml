{{- $backup := .Values.backup }}
{{- if and $backup.uri .Values.replicas }}
{{- $secure := not .Values.insecure }}
{{- /* The schedule is stored in the cluster, so a command sets it. Setting the same one again changes nothing. */}}
{{ include "bristlecone.hookJob" (list . "backup-schedule" "-backup" (dict "helm.sh/hook" "post-install,post-upgrade,post-rollback")) }}
      containers:
        - name: schedule
          image: {{ include "bristlecone.image" (list . .Values.image .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - /bin/sh
            - -c
            # The cluster may still be forming, or its pods restarting with new credentials.
            - 'tries=0; until bristlecone "$@"; do tries=$((tries + 1)); [ $tries -lt 120 ] || exit 1; sleep 2; done'
            - sh
          args:
            - backup
            - schedule
            - --address={{ include "bristlecone.address" . }}
            - {{ printf "--to=%s" $backup.uri | quote }}
            - --every={{ $backup.every }}
            {{- if $backup.continuous }}
            - --continuous
            {{- end }}
            {{- with $backup.keep }}
            - --keep={{ . }}
            {{- end }}
            {{- with $backup.fullEvery }}
            - --full-every={{ . }}
            {{- end }}
            {{- with $backup.verifyEvery }}
            - --verify-every={{ . }}
            {{- end }}
            {{- if $backup.force }}
            - --force
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- toYaml .Values.jobs.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          {{- if $secure }}
          env: {{- include "bristlecone.cliEnv" . | nindent 12 }}
          volumeMounts:
            - {name: admin, mountPath: /etc/bristlecone/admin, readOnly: true}
            {{- if .Values.tls.caKey }}
            - {name: tls, mountPath: /etc/bristlecone/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: admin
          secret:
            secretName: {{ include "bristlecone.adminKeySecret" . | quote }}
            defaultMode: 288 # 0440
        {{- with .Values.tls.caKey }}
        - name: tls
          secret:
            secretName: {{ include "bristlecone.tlsSecret" $ | quote }}
            items:
              - {key: {{ quote . }}, path: {{ quote . }}}
        {{- end }}
          {{- end }}
{{- end }}
