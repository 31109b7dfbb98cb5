{{- $name := include "dkv.fullname" . }}
{{- $backup := .Values.backup }}
{{- $selector := include "dkv.selectorLabels" (list . "backup") }}
{{- $labels := include "dkv.labels" (list . "backup") }}
{{- if $backup.enabled }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep # Keep the backups after `helm uninstall`.
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ $backup.size }}}}
  {{- with $backup.className }}
  storageClassName: {{ quote . }}
  {{- end }}
{{- end }}
{{- if include "dkv.backupUrl" . }}
{{- $usesVolume := not $backup.url }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  labels: {{- $labels | nindent 4 }}
spec:
  strategy: {type: Recreate} # A second agent would only upload everything twice.
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dkv.podLabels" (list . "backup") | nindent 8 }}
        {{- if $usesVolume }}
        dkv/backup-volume: {{ $name | quote }}
        {{- end }}
    spec:
      serviceAccountName: {{ $backup.serviceAccountName | default (include "dkv.serviceAccountName" .) | quote }}
      {{- if $usesVolume }}
      {{- include "dkv.backupVolumeAffinity" . | nindent 6 }}
      {{- end }}
      containers:
        - name: agent
          command:
            - dkvctl
            - backup
            - run
            - --metrics-address=:9381
            - --cert=/certs/backup-agent.cert
            - --key=/certs/backup-agent.key
            {{- range $backup.recipients }}
            - --recipient={{ . }}
            {{- end }}
            {{- if $backup.noEncryption }}
            - --no-encryption
            {{- end }}
            {{- range $option, $value := dict "interval" $backup.interval "snapshot-interval" $backup.snapshotInterval "retention" $backup.retention }}
            {{- if $value }}
            - --{{ $option }}={{ $value }}
            {{- end }}
            {{- end }}
          workingDir: /tmp
          ports: [{name: metrics, containerPort: 9381}]
          readinessProbe: {tcpSocket: {port: metrics}, periodSeconds: 5}
          {{- include "dkv.containerDefaults" . | nindent 10 }}
          resources: {{- $backup.resources | default .Values.toolResources | toYaml | nindent 12 }}
          {{- with $backup.credentialsSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          {{- include "dkv.dkvctlEnv" . | nindent 10 }}
          {{- /* The URL is a variable, so that `kubectl exec ... dkvctl backup list` finds it too. */}}
          {{- include "dkv.env" (merge (dict "DKV_BACKUP_URL" (include "dkv.backupUrl" .)) ($backup.env | default dict)) | trimPrefix "\n" | nindent 10 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: certs, mountPath: /certs, readOnly: true}
            {{- if $usesVolume }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- include "dkv.clientPod" (list . "backup-agent") | nindent 6 }}
        {{- if $usesVolume }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ $name }}-backups}}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-backup
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- $selector | nindent 4 }}
  ports: [{name: metrics, port: 9381}]
{{- end }}
