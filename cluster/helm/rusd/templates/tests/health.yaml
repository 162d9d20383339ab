{{- if int .Values.replicaCount -}}
{{- $urls := list (include "rusd.serviceUrl" .) -}}
{{- range $infix, $count := dict "" .Values.replicaCount "-replica" .Values.readReplicas.replicaCount -}}
{{- range until (int $count) -}}
{{- $urls = append $urls (include "rusd.clientUrl" (list $ (printf "%s%s-%d" (include "rusd.fullname" $) $infix .))) -}}
{{- end -}}
{{- end -}}
{{- $args := list "ctl" "endpoint" "health" "--dial-timeout=30s" "--command-timeout=30s" (printf "--endpoints=%s" (join "," $urls)) -}}
{{- $annotations := merge (dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation") (.Values.preUpgradeJob.podAnnotations | default dict) -}}
{{- $metadata := include "rusd.metadata" (dict "root" . "suffix" "-test" "annotations" $annotations) | fromYaml -}}
apiVersion: v1
kind: Pod
metadata:
  {{- set $metadata "labels" (include "rusd.clientPodLabels" . | fromYaml) | toYaml | nindent 2 }}
spec:
  {{- include "rusd.clientPodSpec" (dict "root" . "args" $args "env" list) | nindent 2 }}
{{- end }}
