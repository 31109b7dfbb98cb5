{{- /* Jobs make the members equal to `replicas`. */}}

{{- /* One Job: (list $ NAME HOOKS OPTIONS). Without hooks, it is an ordinary object of the release. */}}
{{- define "dkv.memberSet" }}
{{- $ := first . }}
{{- $labels := include "dkv.labels" (list $ "scaling") }}
{{- $members := include "dkv.names" (list $ $.Values.replicas) | splitList "," }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-{{ index . 1 }}
  labels: {{- $labels | nindent 4 }}
  {{- with index . 2 }}
  annotations:
    helm.sh/hook: {{ join "," . }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
  {{- end }}
spec:
  {{- if index . 2 }}
  # A hook must not change the members after Helm has given up, which it does after five minutes.
  backoffLimit: 0
  activeDeadlineSeconds: 280
  {{- else }}
  backoffLimit: 20 # the founders may still wait for their volumes, or for a backup
  {{- end }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      restartPolicy: {{ index . 2 | empty | ternary "OnFailure" "Never" }}
      containers:
        - name: dkvctl
          command: {{ concat (list "dkvctl" "member" "set" "--yes" "--timeout=30s") (index . 3) $members | toJson }}
          {{- include "dkv.tool" $ | nindent 10 }}
      {{- include "dkv.toolPod" $ | nindent 6 }}
{{- end }}

{{- /*
An upgrade runs the hooks only if it changes `replicas`, so that it can repair a cluster without a quorum.
It also runs them if a failed hook may have left its work half done, and the cluster serves.
A rollback runs the hooks that were rendered for the old revision, so these are always there.
*/}}
{{- $nodes := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $changes := ne (dig "metadata" "annotations" "dkv/members" "" $nodes | int) (int .Values.replicas) }}
{{- $failed := lookup "batch/v1" "Job" .Release.Namespace (printf "%s-scale" .Release.Name) }}
{{- $before := list "pre-rollback" }}
{{- $after := list "post-rollback" }}
{{- if or $changes (and $failed (dig "status" "readyReplicas" 0 $nodes)) }}
{{- $before = append $before "pre-upgrade" }}
{{- $after = append $after "post-upgrade" }}
{{- end }}

{{- /* Members leave before their pods stop, and are invited before `helm --wait` waits for their pods. */}}
{{- include "dkv.memberSet" (list . "scale" $before (list "--no-wait")) }}
{{- include "dkv.memberSet" (list . "await-members" $after list) }}

{{- /* No hook fits the first install: `helm --wait` would wait for the uninvited pods before it ran one. */}}
{{- if and .Release.IsInstall (gt (int .Values.replicas) (int .Values.founders)) }}
{{- include "dkv.memberSet" (list . "invite" list (list "--no-wait")) }}
{{- end }}
