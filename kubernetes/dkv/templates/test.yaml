{{- $key := printf "helm-test/%s" .Release.Name -}}
# `helm test` writes a key through the Service and reads it back. The key expires after a minute.
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  labels: {{- include "dkv.labels" (list . "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  initContainers:
    - name: put
      command: [dkvctl, put, {{ $key }}, passed, --ttl=1m, "--endpoint={{ .Release.Name }}:3000", --timeout=30s]
      {{- include "dkv.dkvctlContainer" . | nindent 6 }}
  containers:
    - name: get
      command: [dkvctl, get, {{ $key }}, "--endpoint={{ .Release.Name }}:3000", --timeout=30s]
      {{- include "dkv.dkvctlContainer" . | nindent 6 }}
  {{- include "dkv.adminPod" . | nindent 2 }}
