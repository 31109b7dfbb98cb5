{{- if .Values.admin.enabled }}
{{- $labels := include "dkv.labels" (list . "admin") -}}
# A pod for running admin commands: kubectl exec deploy/{{ .Release.Name }}-admin -- dkvctl status
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-admin
  labels: {{- $labels | nindent 4 }}
spec:
  strategy: {type: Recreate} # The backup volume can be attached to only one host at a time.
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      containers:
        - name: admin
          command: [sleep, infinity]
          workingDir: {{ .Values.backup.enabled | ternary "/backups" "/tmp" }}
          {{- include "dkv.dkvctlContainer" . | nindent 10 }}
            {{- if .Values.backup.enabled }}
            - {name: backups, mountPath: /backups}
            {{- end }}
      {{- include "dkv.adminPod" . | nindent 6 }}
        {{- if .Values.backup.enabled }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ .Release.Name }}-backups}}
        {{- end }}
{{- end }}
