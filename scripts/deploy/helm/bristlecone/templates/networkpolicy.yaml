{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $servers := dict "matchLabels" (include "bristlecone.selectorLabels" (list . "server") | fromYaml) }}
{{- $ui := dict "matchLabels" (include "bristlecone.selectorLabels" (list . "ui") | fromYaml) }}
{{- /* Egress stays open: nodes call DNS, identity providers and object stores, whose addresses the chart cannot know. */}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "bristlecone.metadata" (list . "server" "") | nindent 2 }}
spec:
  podSelector: {{- toYaml $servers | nindent 4 }}
  policyTypes: [Ingress]
  ingress:
    {{- include "bristlecone.ingressRule" (list 7234 (list (dict "podSelector" $servers)) true) | nindent 4 }}
    {{- include "bristlecone.ingressRule" (list 7233 $policy.apiFrom (not .Values.insecure)) | nindent 4 }}
    {{- include "bristlecone.ingressRule" (list 7243 $policy.apiFrom (not .Values.insecure)) | nindent 4 }}
    {{- include "bristlecone.ingressRule" (list 9090 $policy.metricsFrom (include "bristlecone.metricsSecure" .)) | nindent 4 }}
    {{- if .Values.console.enabled }}
    {{- include "bristlecone.ingressRule" (list 8233 $policy.consoleFrom (not .Values.insecure)) | nindent 4 }}
    {{- end }}
    {{- if $policy.apiFrom }}
    {{- $check := dict "matchLabels" (include "bristlecone.selectorLabels" (list . "upgrade-check") | fromYaml) }}
    {{- include "bristlecone.ingressRule" (list 7233 (list (dict "podSelector" $check)) true) | nindent 4 }}
    {{- end }}
    {{- if .Values.backup.uri }}
    {{- $job := dict "matchLabels" (include "bristlecone.selectorLabels" (list . "backup-schedule") | fromYaml) }}
    {{- include "bristlecone.ingressRule" (list 7233 (list (dict "podSelector" $job)) true) | nindent 4 }}
    {{- end }}
    {{- if .Values.ui.enabled }}
    {{- include "bristlecone.ingressRule" (list 7233 (list (dict "podSelector" $ui)) true) | nindent 4 }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "bristlecone.metadata" (list . "ui" "-ui") | nindent 2 }}
spec:
  podSelector: {{- toYaml $ui | nindent 4 }}
  policyTypes: [Ingress]
  ingress:
    {{- include "bristlecone.ingressRule" (list 8080 $policy.uiFrom .Values.ui.oidc.providerUrl) | nindent 4 }}
    {{- end }}
{{- end }}
