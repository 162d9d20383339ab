{{- $metrics := .Values.metrics -}}
{{- if $metrics.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "rusd.metadata" (dict "root" . "labels" $metrics.serviceMonitor.labels) | nindent 2 }}
spec:
  {{- /* The headless Service also lists the members that are not ready. */}}
  selector:
    matchLabels:
      {{- include "rusd.selector" . | nindent 6 }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: metrics
      interval: {{ $metrics.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ printf "%s/%s" (include "rusd.fullname" .) .Release.Namespace | quote }}}
        {{- /* A pod's address changes with each restart, and the alerts identify a member by its instance. */}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if $metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "rusd.metadata" (dict "root" . "labels" $metrics.prometheusRule.labels) | nindent 2 }}
spec:
  {{- .Files.Get "files/rules.json" | nindent 2 }}
{{- end }}
{{- if $metrics.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "rusd.metadata" (dict "root" . "suffix" "-dashboard" "labels" $metrics.dashboard.labels) | nindent 2 }}
data:
  rusd.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
