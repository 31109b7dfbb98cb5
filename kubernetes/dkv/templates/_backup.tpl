{{/* Non-empty if the values keep the cluster at feature level 3. The agent needs level 4. */}}
{{- define "dkv.isAtLevel3" -}}
{{- $cap := .Values.env.DKV_FEATURE_LEVEL_MAX | default .Values.featureLevelMax | int }}
{{- if or (eq $cap 3) (include "dkv.isImage04" .) }}true{{ end }}
{{- end }}

{{/* Where the agent stores backups, or nothing if the release has no agent. */}}
{{- define "dkv.backupUrl" -}}
{{- if .Values.backup.url }}
{{- .Values.backup.url }}
{{- else if and .Values.backup.enabled (not (include "dkv.isAtLevel3" .)) -}}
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

{{/* The hours between two runs of a cron schedule. An irregular schedule is rounded up to a day, week or month. */}}
{{- define "dkv.scheduleHours" -}}
{{- $schedule := regexReplaceAll `\s+` (trim .) " " | replace "?" "*" }}
{{- if regexMatch `^(@hourly|\S+ \* \* \* \*)$` $schedule }}1
{{- else if regexMatch `^\S+ \*/\d+ \* \* \*$` $schedule }}{{ index (splitList " " $schedule) 1 | trimPrefix "*/" }}
{{- else if regexMatch `^(@daily|@midnight|\S+ \S+ \* \* \*)$` $schedule }}24
{{- else if regexMatch `^(@weekly|\S+ \S+ \* \* \S+)$` $schedule }}168
{{- else }}744
{{- end }}
{{- end }}

{{/*
The agent's timing options as YAML. On the backup volume, the deprecated `schedule` and `keep` provide
the defaults, so that the volume holds as many snapshots as it was sized for, and reaches as far back.
*/}}
{{- define "dkv.backupTiming" -}}
{{- $backup := .Values.backup }}
{{- $options := dict "interval" $backup.interval "snapshot-interval" $backup.snapshotInterval "retention" $backup.retention }}
{{- if and (not $backup.url) (or $backup.schedule $backup.keep) }}
{{- $hours := include "dkv.scheduleHours" ($backup.schedule | default "@hourly") | int }}
{{- $_ := set $options "snapshot-interval" ($backup.snapshotInterval | default (printf "%dh" $hours)) }}
{{- $_ := set $options "retention" ($backup.retention | default (printf "%dh" (mul $hours ($backup.keep | default 24)))) }}
{{- end }}
{{- toYaml $options }}
{{- end }}
