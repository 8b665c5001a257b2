{{- /* Rejects combinations of values that the schema cannot explain well. Renders nothing. */ -}}
{{- $replicas := int .Values.replicas -}}
{{- $expect := int .Values.bootstrap.expect -}}
{{- $tls := .Values.tls -}}

{{- if and (gt $replicas 0) (lt $replicas $expect) -}}
{{- fail (printf "replicas (%d) is below bootstrap.expect (%d), so a new cluster would never form. Set bootstrap.expect=%d" $replicas $expect $replicas) -}}
{{- end -}}
{{- if and (gt $replicas 1) (eq $expect 1) -}}
{{- fail (printf "with bootstrap.expect=1, the first pod would create a second cluster if it lost its volume. Set bootstrap.expect=%d" (min $replicas 3)) -}}
{{- end -}}
{{- $graceMin := add .Values.shutdownDelaySeconds 25 -}}
{{- if lt (int64 .Values.terminationGracePeriodSeconds) $graceMin -}}
{{- fail (printf "terminationGracePeriodSeconds must be at least %d, or a stopping node may be killed" $graceMin) -}}
{{- end -}}

{{- if .Values.insecure -}}
{{- $ignored := dict
  "tls.existingSecret" $tls.existingSecret
  "tls.certManager.enabled" $tls.certManager.enabled
  "tls.extraDnsNames" $tls.extraDnsNames
  "tls.serverName" $tls.serverName
  "tls.clientCASecret" $tls.clientCASecret
  "nodeTls.existingTokenSecret" .Values.nodeTls.existingTokenSecret
  "nodeTls.existingCertificateSecret" .Values.nodeTls.existingCertificateSecret
  "auth.existingAdminKeySecret" .Values.auth.existingAdminKeySecret
  "auth.apiKeys" .Values.auth.apiKeys
  "auth.console" .Values.auth.console
  "auth.jwt" .Values.auth.jwt
  "auth.certificate" .Values.auth.certificate -}}
{{- range $key, $value := $ignored -}}
{{- if $value -}}
{{- fail (printf "insecure=true turns off TLS and authorization, so %s would have no effect. Remove one of them" $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- if and $tls.existingSecret (or $tls.certManager.enabled $tls.extraDnsNames) -}}
{{- fail "tls.existingSecret supplies the certificate. Remove tls.certManager and tls.extraDnsNames" -}}
{{- end -}}
{{- if ne $tls.certManager.enabled (not (empty $tls.certManager.issuerRef.name)) -}}
{{- fail "set both tls.certManager.enabled and tls.certManager.issuerRef.name, or neither" -}}
{{- end -}}
{{- if and (not $tls.existingSecret) (not $tls.certManager.enabled) (ne $tls.caKey "ca.crt") -}}
{{- fail "tls.caKey applies only with tls.existingSecret or tls.certManager. Remove it" -}}
{{- end -}}
{{- if and .Values.nodeTls.existingTokenSecret .Values.nodeTls.existingCertificateSecret -}}
{{- fail "nodes with their own certificate need no token. Remove nodeTls.existingTokenSecret or nodeTls.existingCertificateSecret" -}}
{{- end -}}
{{- if and .Values.auth.certificate (not $tls.clientCASecret) -}}
{{- fail "auth.certificate needs tls.clientCASecret, the CA that verifies client certificates" -}}
{{- end -}}

{{- with .Values.console -}}
{{- if and (not .enabled) (or .publicPath .codecEndpoint .existingFilesSecret $.Values.networkPolicy.consoleFrom) -}}
{{- fail "the values in `console`, and networkPolicy.consoleFrom, need console.enabled" -}}
{{- end -}}
{{- end -}}

{{- with .Values.metrics.serviceMonitor -}}
{{- if and .enabled (include "bristlecone.metricsSecure" $) (not .apiKeySecret) -}}
{{- fail "Prometheus needs a key to read the metrics. Set metrics.serviceMonitor.apiKeySecret, or metrics.insecure=true" -}}
{{- end -}}
{{- if and .apiKeySecret (not (include "bristlecone.metricsSecure" $)) -}}
{{- fail "the metrics port is insecure, so it needs no key. Remove metrics.serviceMonitor.apiKeySecret" -}}
{{- end -}}
{{- end -}}

{{- if and .Values.metrics.prometheusRule.enabled (not .Values.metrics.serviceMonitor.enabled) -}}
{{- fail "the alerts select the series that the ServiceMonitor scrapes. Set metrics.serviceMonitor.enabled=true" -}}
{{- end -}}

{{- with .Values.tracing -}}
{{- if and (not .endpoint) (or .existingHeadersSecret (ne .protocol "grpc") (ne (float64 .sampleRatio) 1.0) (ne (int .spansPerSecond) 2000)) -}}
{{- fail "the values in `tracing` need tracing.endpoint" -}}
{{- end -}}
{{- if and (or .existingCASecret .existingCertificateSecret) (not (hasPrefix "https://" .endpoint)) -}}
{{- fail "the certificates in `tracing` need a tracing.endpoint with https://" -}}
{{- end -}}
{{- end -}}

{{- if and .Values.serviceAccountName .Values.serviceAccountAnnotations -}}
{{- fail "serviceAccountAnnotations creates a service account. Remove serviceAccountName, or annotate that account yourself" -}}
{{- end -}}
{{- /* On a pod's own volume, each node would have a part of the objects, and lose them together with its data. */ -}}
{{- $mounts := ternary (list "/mnt/bristlecone") list (ne .Values.objectStorage.existingClaim "") -}}
{{- range .Values.extraVolumeMounts -}}
{{- $mounts = append $mounts (trimSuffix "/" .mountPath) -}}
{{- end -}}
{{- range $uri := concat (list .Values.archival.uri .Values.backup.uri .Values.restore.from) .Values.archival.allow -}}
{{- $isUsable := not (hasPrefix "file:" $uri) -}}
{{- range $mounts -}}
{{- $isUsable = or $isUsable (hasPrefix (printf "file://%s/" .) (printf "%s/" $uri)) -}}
{{- end -}}
{{- if not $isUsable -}}
{{- fail (printf "%s is not on a volume that all pods share. Set objectStorage.existingClaim, and use a URI below file:///mnt/bristlecone" $uri) -}}
{{- end -}}
{{- end -}}
{{- if and .Values.archival.default (not .Values.archival.uri) -}}
{{- fail "archival.default needs archival.uri" -}}
{{- end -}}
{{- with .Values.backup -}}
{{- if and (not .uri) (or .continuous .keep .fullEvery .verifyEvery (ne .every "24h")) -}}
{{- fail "backup.every, continuous, keep, fullEvery and verifyEvery need backup.uri" -}}
{{- end -}}
{{- end -}}
{{- with .Values.restore -}}
{{- if and (not .from) (or .point .time .cluster .clone) -}}
{{- fail "the values in `restore` need restore.from" -}}
{{- end -}}
{{- if and .from (eq (empty .point) (empty .time)) -}}
{{- fail "all pods must restore the same point. Set either restore.point or restore.time" -}}
{{- end -}}
{{- if and .from $.Values.backup.uri -}}
{{- fail "restore first, without backup.uri. When the cluster has been resumed, remove `restore` and set backup.uri" -}}
{{- end -}}
{{- end -}}

{{- if .Values.ui.enabled -}}
{{- $oidc := .Values.ui.oidc -}}
{{- $given := compact (list $oidc.providerUrl $oidc.clientId $oidc.existingSecret $oidc.callbackUrl) -}}
{{- if and (or $given (not .Values.insecure)) (lt (len $given) 4) -}}
{{- fail "users of the Web UI sign in with OpenID Connect. Set providerUrl, clientId, existingSecret and callbackUrl in ui.oidc" -}}
{{- end -}}
{{- if not (or .Values.insecure .Values.auth.jwt) -}}
{{- fail "the Web UI passes on its users' tokens. Add their issuer to auth.jwt" -}}
{{- end -}}
{{- end -}}

{{- /* Changes that an existing cluster would ignore, or would not survive. Argo CD cannot check these. */ -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "bristlecone.fullname" .) -}}
{{- $args := (first .spec.template.spec.containers).args -}}
{{- range $key, $flag := dict "shards" "--shards" "replicationFactor" "--replication-factor" -}}
{{- if not (has (printf "%s=%d" $flag (int (get $.Values.bootstrap $key))) $args) -}}
{{- fail (printf "bootstrap.%s was fixed when the cluster was created. Restore its value" $key) -}}
{{- end -}}
{{- end -}}
{{- if and $.Values.restore.from (not .spec.template.spec.initContainers) -}}
{{- fail "a backup is restored into a new release, and never over an existing one. Remove `restore`, and see docs/kubernetes.md" -}}
{{- end -}}
{{- $hadCertificate := contains "--peer-cert=" (join " " $args) -}}
{{- $hasCertificate := not (empty $.Values.nodeTls.existingCertificateSecret) -}}
{{- if and .spec.replicas (or (ne (has "--insecure" $args) $.Values.insecure) (ne $hadCertificate $hasCertificate)) -}}
{{- fail "nodes with different kinds of node TLS cannot talk to each other, so `insecure` and nodeTls.existingCertificateSecret cannot change in a rolling update. Set replicas=0 first, and see docs/node-tls.md" -}}
{{- end -}}
{{- end -}}
