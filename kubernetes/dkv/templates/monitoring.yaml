{{- if .Values.monitoring.enabled }}
{{- $labels := merge (dict) .Values.monitoring.labels (include "dkv.labels" (list . "monitoring") | fromYaml) -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector: # Use the headless Service, so that pods are scraped even when they are not ready.
    matchLabels: {{- include "dkv.labels" (list . "peers") | nindent 6 }}
  endpoints:
    - port: metrics
      interval: 10s
      relabelings: # The alerts and the Grafana dashboard use these labels.
        - {action: replace, targetLabel: job, replacement: dkv}
        - {action: replace, targetLabel: node, sourceLabels: [__meta_kubernetes_pod_name]}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
{{- /* One Prometheus may watch several clusters, so each metric of an alert is scoped to this release. */}}
{{- $service := printf "%s-peers" .Release.Name }}
{{- $scopedSelector := printf "${1}{namespace=%q,service=%q,${2}}" .Release.Namespace $service }}
{{- $alerts := .Files.Get "alerts.yml" | fromYaml }}
{{- range $alerts.groups }}
{{- range .rules }}
{{- $_ := set . "expr" (regexReplaceAll `\b(dkv_\w+|up)\b(?:\{([^}]*)\})?` .expr $scopedSelector | replace ",}" "}") }}
{{- if $.Values.monitoring.runbookUrl }}
{{- $_ := set .annotations "runbook_url" (printf "%s#%s" $.Values.monitoring.runbookUrl (lower .alert)) }}
{{- end }}
{{- $_ := merge .labels (dict "namespace" $.Release.Namespace "service" $service) }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- toYaml $alerts | nindent 2 }}
{{- end }}
