{{- $rbac := .Values.auth.rbac -}}
{{- if and (include "rusd.rootPasswordRef" .) (not $rbac.existingSecret) -}}
{{- $current := (lookup "v1" "Secret" .Release.Namespace (include "rusd.fullname" .)).data | default dict -}}
{{- /* The volumes outlive the release, and their data cannot be used without a generated password. */ -}}
{{- $annotations := empty $rbac.rootPassword | ternary (dict "helm.sh/resource-policy" "keep") dict -}}
apiVersion: v1
kind: Secret
metadata:
  {{- include "rusd.metadata" (dict "root" . "annotations" $annotations) | nindent 2 }}
type: Opaque
data:
  etcd-root-password: {{ include "rusd.text" $rbac.rootPassword | b64enc | default (get $current "etcd-root-password") | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
