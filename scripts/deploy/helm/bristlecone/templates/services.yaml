apiVersion: v1
kind: Service
metadata:
  {{- include "bristlecone.metadata" (list . "server" "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector: {{- include "bristlecone.selectorLabels" (list . "server") | nindent 4 }}
  ports:
    - name: api
      port: 7233
      targetPort: api
      appProtocol: {{ ternary "kubernetes.io/h2c" "tls" .Values.insecure }}
    - name: http
      port: 7243
      targetPort: http
      appProtocol: {{ ternary "http" "tls" .Values.insecure }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "bristlecone.metadata" (list . "server" "-headless") | nindent 2 }}
spec:
  clusterIP: None
  # No node is ready before it has found a quorum through these names.
  publishNotReadyAddresses: true
  selector: {{- include "bristlecone.selectorLabels" (list . "server") | nindent 4 }}
  ports:
    - name: internal
      port: 7234
      targetPort: internal
      appProtocol: tcp
    - name: metrics
      port: 9090
      targetPort: metrics
{{- if .Values.console.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "bristlecone.metadata" (list . "server" "-console") | nindent 2 }}
spec:
  # Without a quorum no pod is ready, and that is when the console is needed most.
  publishNotReadyAddresses: true
  selector: {{- include "bristlecone.selectorLabels" (list . "server") | nindent 4 }}
  ports:
    - name: console
      port: 8233
      targetPort: console
      appProtocol: {{ ternary "http" "https" .Values.insecure }}
{{- end }}
