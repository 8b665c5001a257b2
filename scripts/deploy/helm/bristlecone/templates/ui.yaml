{{- if .Values.ui.enabled }}
{{- $ui := .Values.ui }}
{{- $selector := include "bristlecone.selectorLabels" (list . "ui") }}
{{- $mountsCA := and (not .Values.insecure) .Values.tls.caKey }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "bristlecone.metadata" (list . "ui" "-ui") | nindent 2 }}
spec:
  replicas: {{ $ui.replicas }}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata: {{- include "bristlecone.podMetadata" (list . "ui" $ui) | nindent 6 }}
    spec:
      {{- include "bristlecone.podSpec" . | nindent 6 }}
      {{- include "bristlecone.fields" (list $ui "nodeSelector" "tolerations" "affinity") | indent 6 }}
      containers:
        - name: ui
          image: {{ include "bristlecone.image" (list . $ui.image "latest") | quote }}
          imagePullPolicy: {{ $ui.image.pullPolicy }}
          env:
            - {name: TEMPORAL_ADDRESS, value: {{ include "bristlecone.address" . | quote }}}
            - {name: TEMPORAL_DISABLE_NEWS_FETCH, value: "true"}
            {{- if not .Values.insecure }}
            - {name: TEMPORAL_TLS_SERVER_NAME, value: {{ include "bristlecone.serverName" . | quote }}}
            - {name: TEMPORAL_TLS_ENABLE_HOST_VERIFICATION, value: "true"}
            {{- end }}
            {{- if $mountsCA }}
            - {name: TEMPORAL_TLS_CA, value: /etc/bristlecone/tls/ca.crt}
            {{- end }}
            {{- if $ui.oidc.providerUrl }}
            - {name: TEMPORAL_AUTH_ENABLED, value: "true"}
            - {name: TEMPORAL_AUTH_PROVIDER_URL, value: {{ quote $ui.oidc.providerUrl }}}
            - {name: TEMPORAL_AUTH_CLIENT_ID, value: {{ quote $ui.oidc.clientId }}}
            - {name: TEMPORAL_AUTH_CALLBACK_URL, value: {{ quote $ui.oidc.callbackUrl }}}
            - {name: TEMPORAL_AUTH_SCOPES, value: {{ join "," $ui.oidc.scopes | quote }}}
            - name: TEMPORAL_AUTH_CLIENT_SECRET
              valueFrom:
                secretKeyRef: {name: {{ quote $ui.oidc.existingSecret }}, key: client-secret}
            {{- else }}
            - {name: TEMPORAL_DISABLE_WRITE_ACTIONS, value: "true"}
            {{- end }}
            {{- with $ui.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080}
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
          resources: {{- toYaml $ui.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
      {{- if $mountsCA }}
          volumeMounts:
            - {name: ca, mountPath: /etc/bristlecone/tls, readOnly: true}
      volumes:
        - name: ca
          secret:
            secretName: {{ include "bristlecone.tlsSecret" . | quote }}
            # Not the server's private key.
            items:
              - {key: {{ quote .Values.tls.caKey }}, path: ca.crt}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "bristlecone.metadata" (list . "ui" "-ui") | nindent 2 }}
spec:
  {{- include "bristlecone.fields" (list .Values.service "ipFamilyPolicy" "ipFamilies") | indent 2 }}
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: http, port: 8080, targetPort: http}
{{- end }}
