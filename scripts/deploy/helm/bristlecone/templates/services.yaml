{{- $service := .Values.service -}}
{{- $families := include "bristlecone.fields" (list $service "ipFamilyPolicy" "ipFamilies") | indent 2 -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "bristlecone.metadata" (list . "server" "" $service) | nindent 2 }}
spec:
  {{- include "bristlecone.fields" (list $service "type" "clusterIP" "externalTrafficPolicy" "trafficDistribution" "loadBalancerClass" "loadBalancerIP" "loadBalancerSourceRanges") | indent 2 }}
  {{- $families }}
  selector: {{- include "bristlecone.selectorLabels" (list . "server") | nindent 4 }}
  ports:
    - name: api
      port: {{ $service.port }}
      targetPort: api
      appProtocol: {{ ternary "kubernetes.io/h2c" "tls" .Values.insecure }}
      {{- with $service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
    - name: http
      port: {{ $service.httpPort }}
      targetPort: http
      appProtocol: {{ ternary "http" "tls" .Values.insecure }}
      {{- with $service.httpNodePort }}
      nodePort: {{ . }}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "bristlecone.metadata" (list . "server" "-headless") | nindent 2 }}
spec:
  clusterIP: None
  {{- $families }}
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
  {{- $families }}
  # Without a quorum no pod is ready, and that is when the console is needed most.
  publishNotReadyAddresses: true
  selector: {{- include "bristlecone.selectorLabels" (list . "server") | nindent 4 }}
  ports:
    - name: console
      port: 8233
      targetPort: console
      appProtocol: {{ ternary "http" "https" .Values.insecure }}
{{- end }}
