{{- $name := include "dkv.fullname" . }}
{{- if and .Values.backup.enabled (include "dkv.isAtLevel3" .) -}}
# Takes snapshots during an upgrade from 0.4, until the feature level allows the agent to run.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "dkv.labels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | default "17 * * * *" | quote }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 3000 # A stuck Job would block all later backups.
      template:
        metadata:
          labels: {{- include "dkv.podLabels" (list . "snapshot") | nindent 12 }}
            dkv/backup-volume: {{ $name | quote }}
        spec:
          restartPolicy: Never
          {{- include "dkv.backupVolumeAffinity" . | nindent 10 }}
          containers:
            - name: dkvctl
              command: [dkvctl, snapshot, save, /backups, --keep={{ .Values.backup.keep | default 24 | int }}, --timeout=30s]
              workingDir: /tmp
              {{- include "dkv.dkvctlContainer" . | nindent 14 }}
                - {name: backups, mountPath: /backups}
          {{- include "dkv.adminPod" . | nindent 10 }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ $name }}-backups}}
{{- end }}
