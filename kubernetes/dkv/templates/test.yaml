{{- if include "dkv.isConnected" . }}
{{- $name := include "dkv.fullname" . }}
{{- $endpoint := printf "%s:%v" $name .Values.service.port }}
{{- $key := printf "helm-test/%s" $name -}}
# `helm test` writes a key through the Service and reads it back. The key expires after a minute.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  labels: {{- include "dkv.podLabels" (list . "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  initContainers:
    - name: put
      command: [dkvctl, put, {{ $key }}, passed, --ttl=1m, "--endpoint={{ $endpoint }}", --timeout=30s]
      workingDir: /tmp
      {{- include "dkv.dkvctlContainer" . | nindent 6 }}
  containers:
    - name: get
      command: [dkvctl, get, {{ $key }}, "--endpoint={{ $endpoint }}", --timeout=30s]
      workingDir: /tmp
      {{- include "dkv.dkvctlContainer" . | nindent 6 }}
  {{- include "dkv.adminPod" . | nindent 2 }}
{{- end }}
