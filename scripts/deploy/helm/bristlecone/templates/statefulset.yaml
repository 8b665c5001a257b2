{{- $name := include "bristlecone.fullname" . -}}
{{- $selector := include "bristlecone.selectorLabels" (list . "server") -}}
{{- $secure := not .Values.insecure -}}
{{- $scheme := include "bristlecone.metricsSecure" . | empty | ternary "HTTP" "HTTPS" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "bristlecone.metadata" (list . "server" "") | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-headless
  # No pod is ready without a quorum, so they must start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (fromYaml $selector) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # Service links would set variables such as BRISTLECONE_PORT.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "serviceAccountName" "priorityClassName" "nodeSelector" "tolerations" }}
      {{- with get $.Values $key }}
      {{- toYaml (dict $key .) | nindent 6 }}
      {{- end }}
      {{- end }}
      {{- if or .Values.nodeAffinity (ne .Values.spread.hosts "none") }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- $sameHost := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (fromYaml $selector)) }}
        {{- if eq .Values.spread.hosts "required" }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: {{- toYaml (list $sameHost) | nindent 12 }}
        {{- else if eq .Values.spread.hosts "preferred" }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $sameHost | nindent 16 }}
        {{- end }}
      {{- end }}
      {{- if ne .Values.spread.zones "none" }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
      {{- end }}
      containers:
        - name: bristlecone
          image: {{ include "bristlecone.image" (list .Values.image .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - start
            - --data-dir=/var/lib/bristlecone/data
            - --node-name=$(POD_NAME)
            - --listen={{ ternary "[::]" "0.0.0.0" .Values.ipv6 }}:7233
            - --advertise=$(POD_NAME).{{ include "bristlecone.podDomain" . }}:7233
            - --metrics-port=9090
            - --bootstrap-expect={{ .Values.bootstrap.expect }}
            - --join={{ include "bristlecone.seeds" . }}
            - --shards={{ .Values.bootstrap.shards }}
            - --replication-factor={{ .Values.bootstrap.replicationFactor }}
            - --replace-after={{ .Values.replaceAfter }}
            - --memory-limit=$(MEMORY_LIMIT_BYTES)
            - --shutdown-delay={{ .Values.shutdownDelaySeconds }}s
            - --dynamic-config=/etc/bristlecone/config/dynamic.yaml
            - {{ printf "--log-level=%s" .Values.log.level | quote }}
            - --log-format={{ .Values.log.format }}
            {{- if $secure }}
            - --tls-cert=/etc/bristlecone/tls/tls.crt
            - --tls-key=/etc/bristlecone/tls/tls.key
            {{- if .Values.tls.clientCASecret }}
            - --tls-client-ca=/etc/bristlecone/client-ca/ca.crt
            - --tls-client-auth=optional
            {{- end }}
            {{- if .Values.nodeTls.existingCertificateSecret }}
            - --peer-cert=/etc/bristlecone/node/tls.crt
            - --peer-key=/etc/bristlecone/node/tls.key
            - --peer-ca=/etc/bristlecone/node/ca.crt
            {{- else }}
            - --join-token-file=/etc/bristlecone/node/token
            {{- end }}
            - --auth-config=/etc/bristlecone/config/auth.toml
            - --admin-key-file=/etc/bristlecone/admin/key
            {{- if .Values.metrics.insecure }}
            - --metrics-insecure
            {{- end }}
            {{- else }}
            - --insecure
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: MEMORY_LIMIT_BYTES
              valueFrom:
                resourceFieldRef:
                  resource: limits.memory
            {{- if $secure }}
            # For `kubectl exec POD -- bristlecone cluster …`.
            - name: BRISTLECONE_API_KEY_FILE
              value: /etc/bristlecone/admin/key
            - name: TEMPORAL_TLS_SERVER_NAME
              value: {{ include "bristlecone.serverName" . }}
            {{- with .Values.tls.caKey }}
            - name: TEMPORAL_TLS_SERVER_CA_CERT_PATH
              value: /etc/bristlecone/tls/{{ . }}
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: api, containerPort: 7233}
            - {name: internal, containerPort: 7234}
            - {name: metrics, containerPort: 9090}
          # Only readiness depends on other nodes. Restarting a node that waits for a quorum would not help it.
          startupProbe:
            httpGet: {path: /healthz, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          # `kubectl describe pod` then shows why a node refused to start.
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          {{- $secrets := dict }}
          {{- if $secure }}
          {{- $secrets = dict "tls" (include "bristlecone.tlsSecret" .) "node" (include "bristlecone.nodeSecret" .) "admin" (include "bristlecone.adminKeySecret" .) }}
          {{- with .Values.tls.clientCASecret }}{{ $_ := set $secrets "client-ca" . }}{{ end }}
          {{- end }}
          # Whole directories: the kubelet never updates a file that is mounted with subPath.
          volumeMounts:
            - {name: data, mountPath: /var/lib/bristlecone}
            - {name: config, mountPath: /etc/bristlecone/config, readOnly: true}
            {{- range $volume, $_ := $secrets }}
            - {name: {{ $volume }}, mountPath: /etc/bristlecone/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        {{- range $volume, $secret := $secrets }}
        - name: {{ $volume }}
          secret:
            secretName: {{ quote $secret }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
