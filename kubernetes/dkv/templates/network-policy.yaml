{{- if .Values.networkPolicy.enabled }}
{{- $nodes := include "dkv.labels" (list . "node") -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- $nodes | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $nodes | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {{- $nodes | nindent 14 }}
    - ports: [{port: 3000}{{ if .Values.etcd.enabled }}, {port: 2379}{{ end }}]
      {{- if not .Values.outside.enabled }}
      from:
        - podSelector: # Allow the chart's own pods: Jobs, the dashboard and joining nodes.
            matchLabels:
              app.kubernetes.io/name: dkv
              app.kubernetes.io/instance: {{ .Release.Name }}
        {{- toYaml .Values.networkPolicy.clients | nindent 8 }}
      {{- end }}
    - ports: [{port: 9464}]
      from: {{- toYaml .Values.networkPolicy.monitors | nindent 8 }}
{{- if .Values.dashboard.enabled }}
{{- $dashboard := include "dkv.labels" (list . "dashboard") }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-dashboard
  labels: {{- $dashboard | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $dashboard | nindent 6 }}
  policyTypes: [Ingress]
  {{- /* An empty `from` would allow all traffic, so omit the rule to deny it. */}}
  {{- with .Values.networkPolicy.dashboard }}
  ingress:
    - ports: [{port: 8080}]
      from: {{- toYaml . | nindent 8 }}
  {{- end }}
{{- end }}
{{- end }}
