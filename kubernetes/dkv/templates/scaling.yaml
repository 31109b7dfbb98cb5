{{- /* Jobs make the members equal to `replicas`. */}}

{{- /* One Job. Without hooks, it is an ordinary object of the release. */}}
{{- define "dkv.memberSet" }}
{{- $labels := include "dkv.labels" (list .root "scaling") }}
{{- $members := include "dkv.names" (list .root .root.Values.replicas) | splitList "," }}
{{- $seconds := int .root.Values.scaleWaitSeconds }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .root.Release.Name }}-{{ .name }}
  labels: {{- $labels | nindent 4 }}
  {{- with .hooks }}
  annotations:
    helm.sh/hook: {{ join "," . }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
  {{- end }}
spec:
  {{- if .hooks }}
  # A hook must not change the members after Helm has given up.
  backoffLimit: 0
  activeDeadlineSeconds: {{ mul $seconds 2 | add 40 }}
  {{- else }}
  backoffLimit: 100 # the founders may still wait for their volumes, or for a backup
  {{- end }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      restartPolicy: {{ if .hooks }}Never{{ else }}OnFailure{{ end }}
      containers:
        - name: dkvctl
          command: [dkvctl, member, set, --yes, --wait={{ $seconds }}s, {{ if not .waits }}--no-wait, {{ end }}{{ join ", " $members }}]
          {{- include "dkv.tool" .root | nindent 10 }}
      {{- include "dkv.toolPod" .root | nindent 6 }}
{{- end }}

{{- /*
An upgrade that keeps `replicas` runs no hook while no pod is ready: it may be the repair of the quorum.
Otherwise it runs them, because an upgrade that failed may have changed the members but not the pods.
A rollback runs the hooks that were rendered for the old revision, so these are always there.
*/}}
{{- $nodes := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $changes := ne (dig "metadata" "annotations" "dkv/members" "" $nodes | int) (int .Values.replicas) }}
{{- $before := list "pre-rollback" }}
{{- $after := list "post-rollback" }}
{{- if or $changes (dig "status" "readyReplicas" 0 $nodes) }}
{{- $before = append $before "pre-upgrade" }}
{{- $after = append $after "post-upgrade" }}
{{- end }}

{{- /* Members leave before their pods stop, and are invited before `helm --wait` waits for their pods. */}}
{{- include "dkv.memberSet" (dict "root" . "name" "scale" "hooks" $before) }}
{{- include "dkv.memberSet" (dict "root" . "name" "await-members" "hooks" $after "waits" true) }}

{{- /*
No hook fits an install: `helm --wait` would wait for the uninvited pods before it ran one.
A new cluster has the founders as members. Volumes that were kept may have any members.
*/}}
{{- $kept := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" .Release.Name) }}
{{- if and .Release.IsInstall (or $kept (gt (int .Values.replicas) (int .Values.founders))) }}
{{- include "dkv.memberSet" (dict "root" . "name" "invite") }}
{{- end }}
