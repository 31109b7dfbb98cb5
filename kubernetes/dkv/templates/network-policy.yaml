{{- $name := include "dkv.fullname" . }}
{{- if .Values.networkPolicy.enabled }}
{{- $nodes := include "dkv.selectorLabels" (list . "node") -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name | quote }}
  labels: {{- include "dkv.labels" (list . "node") | nindent 4 }}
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
      {{- if eq .Values.service.type "ClusterIP" }}
      from:
        - podSelector: # Allow the chart's own pods, such as the backup agent and joining nodes.
            matchLabels:
              app.kubernetes.io/name: {{ include "dkv.name" . | quote }}
              app.kubernetes.io/instance: {{ .Release.Name | quote }}
        {{- toYaml .Values.networkPolicy.clients | nindent 8 }}
      {{- end }}
    - ports: [{port: 9464}]
      from: {{- toYaml .Values.networkPolicy.monitors | nindent 8 }}
{{- if include "dkv.backupUrl" . }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-backup
  labels: {{- include "dkv.labels" (list . "backup") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "dkv.selectorLabels" (list . "backup") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9381}]
      from: {{- toYaml .Values.networkPolicy.monitors | nindent 8 }}
{{- end }}
{{- if .Values.dashboard.enabled }}
{{- $dashboard := include "dkv.selectorLabels" (list . "dashboard") }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-dashboard
  labels: {{- include "dkv.labels" (list . "dashboard") | nindent 4 }}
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
