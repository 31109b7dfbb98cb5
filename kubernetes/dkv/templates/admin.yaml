{{- $name := include "dkv.fullname" . }}
{{- if .Values.admin.enabled }}
{{- $selector := include "dkv.selectorLabels" (list . "admin") }}
{{- $labels := include "dkv.labels" (list . "admin") -}}
# A pod for running admin commands: kubectl exec deploy/{{ $name }}-admin -- dkvctl status
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-admin
  labels: {{- $labels | nindent 4 }}
spec:
  strategy: {type: Recreate} # The backup volume can be attached to only one host at a time.
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dkv.podLabels" (list . "admin") | nindent 8 }}
        {{- if .Values.backup.enabled }}
        dkv/backup-volume: {{ $name | quote }}
        {{- end }}
    spec:
      {{- if .Values.backup.enabled }}
      {{- include "dkv.backupVolumeAffinity" . | nindent 6 }}
      {{- end }}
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
        - {name: backups, persistentVolumeClaim: {claimName: {{ $name }}-backups}}
        {{- end }}
{{- end }}
