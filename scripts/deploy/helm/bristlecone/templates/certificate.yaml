{{- if .Values.tls.certManager.enabled }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "bristlecone.metadata" (list . "server" "") | nindent 2 }}
spec:
  secretName: {{ include "bristlecone.tlsSecret" . }}
  issuerRef: {{- toYaml .Values.tls.certManager.issuerRef | nindent 4 }}
  dnsNames: {{- include "bristlecone.dnsNames" . | splitList "," | toYaml | nindent 4 }}
  {{- with .Values.tls.extraIpAddresses }}
  ipAddresses: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- include "bristlecone.fields" (list .Values.tls.certManager "duration" "renewBefore") | indent 2 }}
  usages: [digital signature, server auth]
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
{{- end }}
