{{- if .Values.backup.enabled }}
{{- $labels := include "dkv.labels" (list . "backup") -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-backups
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep # Keep the backups after `helm uninstall`.
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ .Values.backup.size }}}}
  {{- with .Values.backup.className }}
  storageClassName: {{ quote . }}
  {{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{- $labels | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 3000 # A stuck Job would block all later backups.
      template:
        metadata:
          labels: {{- $labels | nindent 12 }}
        spec:
          restartPolicy: Never
          affinity:
            podAffinity: # Run on the same host as the admin pod, which also mounts the volume.
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {{- include "dkv.labels" (list . "admin") | nindent 22 }}
          containers:
            - name: dkvctl
              command: [dkvctl, snapshot, save, /backups, --keep={{ int .Values.backup.keep }}, --timeout=30s]
              {{- include "dkv.dkvctlContainer" . | nindent 14 }}
                - {name: backups, mountPath: /backups}
          {{- include "dkv.adminPod" . | nindent 10 }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ .Release.Name }}-backups}}
{{- end }}
