{{- if .Values.dashboard.enabled }}
{{- $labels := include "dkv.labels" (list . "dashboard") -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-dashboard
  labels: {{- $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      containers:
        - name: dashboard
          command:
            - dkvctl
            - dashboard
            - --listen=:8080
            - --cluster-name={{ .Release.Namespace }}/{{ .Release.Name }}
            - --link-file=/tmp/link # Keep the login secret out of the pod's log.
            - --cert=/certs/dashboard.cert
            - --key=/certs/dashboard.key
            {{- range .Values.dashboard.hosts }}
            - "--host={{ . }}"
            {{- end }}
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 5}
          {{- include "dkv.dkvctlContainer" . | nindent 10 }}
      {{- include "dkv.clientPod" (list . "client-dashboard") | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-dashboard
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $labels | nindent 4 }}
  ports: [{name: http, port: 8080}]
{{- end }}
