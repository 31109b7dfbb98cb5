{{- $name := include "dkv.fullname" . }}
{{- if .Values.dashboard.enabled }}
{{- $selector := include "dkv.selectorLabels" (list . "dashboard") }}
{{- $labels := include "dkv.labels" (list . "dashboard") -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-dashboard
  labels: {{- $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dkv.podLabels" (list . "dashboard") | nindent 8 }}
    spec:
      serviceAccountName: {{ include "dkv.serviceAccountName" . | quote }}
      containers:
        - name: dashboard
          command:
            - dkvctl
            - dashboard
            - --listen=:8080
            - --cluster-name={{ .Release.Namespace }}/{{ $name }}
            - --link-file=/tmp/link # Keep the login secret out of the pod's log.
            - --cert=/certs/dashboard.cert
            - --key=/certs/dashboard.key
            {{- range .Values.dashboard.hosts }}
            - "--host={{ . }}"
            {{- end }}
            {{- if (.Values.ingress).enabled }}
            {{- range .Values.ingress.hosts }}
            - "--host={{ .host }}"
            {{- end }}
            {{- end }}
          workingDir: /tmp
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 5}
          {{- include "dkv.dkvctlContainer" . | nindent 10 }}
      {{- include "dkv.clientPod" (list . "client-dashboard") | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-dashboard
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $selector | nindent 4 }}
  ports: [{name: http, port: 8080}]
{{- end }}
