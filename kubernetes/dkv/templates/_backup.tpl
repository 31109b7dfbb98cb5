{{/* Where the agent stores backups, or nothing if the release has no agent. */}}
{{- define "dkv.backupUrl" -}}
{{- if .Values.backup.url }}
{{- .Values.backup.url }}
{{- else if .Values.backup.enabled -}}
/backups/repository
{{- end }}
{{- end }}

{{/* Keeps the pods that mount the backup volume on one host. Whichever is scheduled first may choose the host. */}}
{{- define "dkv.backupVolumeAffinity" -}}
affinity:
  podAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {dkv/backup-volume: {{ include "dkv.fullname" . | quote }}}
{{- end }}
