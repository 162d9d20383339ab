{{- $fullname := include "rusd.fullname" . -}}
{{- $members := list -}}
{{- $readyUrls := list -}}
{{- range until (int .Values.replicaCount) -}}
{{- $pod := printf "%s-%d" $fullname . -}}
{{- $members = append $members (printf "%s=%s" $pod (include "rusd.peerUrl" (list $ $pod))) -}}
{{- $readyUrls = append $readyUrls (printf "http://%s.%s:2381/readyz" $pod (include "rusd.podDomain" $)) -}}
{{- end -}}
{{- $data := dict
  "initial-cluster" (join "," $members)
  "ready-urls" (join "," $readyUrls)
  "replicas" (toString (len $members))
  "peer-url" (include "rusd.peerUrl" (list . (printf "%s-{}" $fullname)))
-}}
{{- /* Scaling to zero keeps the members, so the next upgrade's hook must still see their number. */ -}}
{{- if not $members -}}
{{- $data = (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-members" $fullname)).data | default $data -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "rusd.metadata" (dict "root" . "suffix" "-members") | nindent 2 }}
data:
  {{- toYaml $data | nindent 2 }}
