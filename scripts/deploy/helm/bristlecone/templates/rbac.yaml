{{- if eq (include "bristlecone.localitySource" .) "node" }}
{{- /* These have no namespace, so their name includes it. */}}
{{- $name := printf "%s:%s" (include "bristlecone.namespace" .) (include "bristlecone.fullname" .) }}
{{- $metadata := set (omit (include "bristlecone.metadata" (list . "server" "") | fromYaml) "namespace") "name" $name }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{- toYaml $metadata | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $name }}}
subjects:
  - kind: ServiceAccount
    name: {{ include "bristlecone.serviceAccount" . | quote }}
    namespace: {{ include "bristlecone.namespace" . | quote }}
{{- end }}
