{{- if .Values.tls.certManager.enabled }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "bristlecone.metadata" (list . "server" "") | nindent 2 }}
spec:
  secretName: {{ include "bristlecone.tlsSecret" . }}
  issuerRef: {{- toYaml .Values.tls.certManager.issuerRef | nindent 4 }}
  dnsNames: {{- include "bristlecone.dnsNames" . | splitList "," | toYaml | nindent 4 }}
  usages: [digital signature, server auth]
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
{{- end }}
