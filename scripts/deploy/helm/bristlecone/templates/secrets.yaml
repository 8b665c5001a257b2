{{- /*
Generated Secrets. Each is rendered only if it does not exist, and as a hook, so that the release does not own it: an
upgrade keeps it, a rollback cannot bring back a key that was rotated, and it outlives an uninstall as the volumes do.

Argo CD renders without `lookup`, and would replace the Secrets at every sync, so it is told to skip them.
*/ -}}
{{- define "bristlecone.generatedSecret" -}}
---
apiVersion: v1
kind: Secret
metadata:
  {{- $annotations := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation" "argocd.argoproj.io/hook" "Skip" }}
  {{- with .names }}{{ $_ := set $annotations "bristlecone/dns-names" . }}{{ end }}
  {{- include "bristlecone.metadata" (list .root "server" .suffix (dict "annotations" $annotations)) | nindent 2 }}
type: {{ .type | default "Opaque" }}
data:
  {{- range $key, $value := .data }}
  {{ $key }}: {{ b64enc $value }}
  {{- end }}
{{- end -}}

{{- if not .Values.insecure }}
{{- $name := include "bristlecone.fullname" . }}
{{- $namespace := include "bristlecone.namespace" . }}

{{- if not (or .Values.auth.existingAdminKeySecret (lookup "v1" "Secret" $namespace (printf "%s-admin-key" $name))) }}
{{ include "bristlecone.generatedSecret" (dict "root" . "suffix" "-admin-key" "data" (dict "key" (randAlphaNum 48))) }}
{{- end }}

{{- $nodeSecret := or .Values.nodeTls.existingTokenSecret .Values.nodeTls.existingCertificateSecret }}
{{- if not (or $nodeSecret (lookup "v1" "Secret" $namespace (printf "%s-join-token" $name))) }}
{{ include "bristlecone.generatedSecret" (dict "root" . "suffix" "-join-token" "data" (dict "token" (randAlphaNum 48))) }}
{{- end }}

{{- if not (or .Values.tls.existingSecret .Values.tls.certManager.enabled) }}
{{- /* The CA's key has its own Secret, which no pod mounts. Keeping it lets clients trust a reissued certificate. */}}
{{- $storedCA := lookup "v1" "Secret" $namespace (printf "%s-ca" $name) }}
{{- $ca := dict }}
{{- if $storedCA }}
{{- $ca = buildCustomCert (get $storedCA.data "tls.crt") (get $storedCA.data "tls.key") }}
{{- else }}
{{- $ca = genCA "Bristlecone API CA" 3650 }}
{{- $data := dict "tls.crt" $ca.Cert "tls.key" $ca.Key }}
{{ include "bristlecone.generatedSecret" (dict "root" . "suffix" "-ca" "type" "kubernetes.io/tls" "data" $data) }}
{{- end }}

{{- $dnsNames := include "bristlecone.dnsNames" . }}
{{- $addresses := .Values.tls.extraIpAddresses | default list }}
{{- $names := prepend $addresses $dnsNames | join "," }}
{{- $stored := lookup "v1" "Secret" $namespace (printf "%s-tls" $name) }}
{{- $sameNames := eq (dig "metadata" "annotations" "bristlecone/dns-names" "" $stored) $names }}
{{- $sameCA := eq (dig "data" "ca.crt" "" $stored) (b64enc $ca.Cert) }}
{{- if not (and $sameNames $sameCA) }}
{{- /* localhost is for `kubectl port-forward`. */}}
{{- $cert := genSignedCert "bristlecone" (concat (list "127.0.0.1" "::1") $addresses) (append (splitList "," $dnsNames) "localhost") 3650 $ca }}
{{- $data := dict "tls.crt" $cert.Cert "tls.key" $cert.Key "ca.crt" $ca.Cert }}
{{ include "bristlecone.generatedSecret" (dict "root" . "suffix" "-tls" "type" "kubernetes.io/tls" "data" $data "names" $names) }}
{{- end }}
{{- end }}
{{- end }}
