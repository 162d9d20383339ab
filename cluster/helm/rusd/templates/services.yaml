{{- $service := .Values.service -}}
{{- range $role := .Values.readReplicas.replicaCount | int | lt 0 | ternary (list "voter" "read-replica") (list "voter") }}
---
apiVersion: v1
kind: Service
metadata:
  {{- if eq $role "voter" }}
  {{- include "rusd.metadata" (dict "root" $ "annotations" $service.annotations) | nindent 2 }}
  {{- else }}
  {{- include "rusd.metadata" (dict "root" $ "suffix" "-replica") | nindent 2 }}
  {{- end }}
spec:
  {{- if eq $role "voter" }}
  type: {{ $service.type }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "rusd.selector" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $role }}
  ports:
    - name: client
      port: {{ include "rusd.servicePort" $ }}
      targetPort: client
      {{- if and (eq $role "voter") (ne $service.type "ClusterIP") (int $service.nodePorts.client) }}
      nodePort: {{ int $service.nodePorts.client }}
      {{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "rusd.metadata" (dict "root" . "suffix" "-headless" "labels" (dict "app.kubernetes.io/component" "headless")) | nindent 2 }}
spec:
  clusterIP: None
  {{- /* Members are ready only after they have found each other. */}}
  publishNotReadyAddresses: true
  selector:
    {{- include "rusd.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
