{{- /* Jobs that change the cluster's membership to match `replicas`. */}}

{{- /* A Job that runs `dkvctl member set`. Without `hooks`, it is an ordinary object of the release. */}}
{{- define "dkv.membershipJob" }}
{{- $labels := include "dkv.labels" (list .root "scaling") }}
{{- $members := include "dkv.podNames" (list .root .root.Values.replicas) | splitList "," }}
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
  # A hook must not change the membership after Helm has timed out.
  backoffLimit: 0
  activeDeadlineSeconds: {{ mul $seconds 2 | add 40 }}
  {{- else }}
  backoffLimit: 100 # The initial members may still be waiting for their volumes or a backup.
  {{- end }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      restartPolicy: {{ if .hooks }}Never{{ else }}OnFailure{{ end }}
      containers:
        - name: dkvctl
          command: [dkvctl, member, set, --yes, --wait={{ $seconds }}s, {{ if not .waits }}--no-wait, {{ end }}{{ join ", " $members }}]
          {{- include "dkv.dkvctlContainer" .root | nindent 10 }}
      {{- include "dkv.adminPod" .root | nindent 6 }}
{{- end }}

{{- /*
An upgrade skips the hooks if `replicas` is unchanged and no pod is ready, because it may be meant to restore the quorum.
Any other upgrade runs them, because an earlier failed upgrade may have changed the membership but not the pods.
A rollback runs the hooks that were rendered for the old revision, so rollback hooks are always rendered.
*/}}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $replicasChanged := ne (dig "metadata" "annotations" "dkv/members" "" $statefulSet | int) (int .Values.replicas) }}
{{- $preHooks := list "pre-rollback" }}
{{- $postHooks := list "post-rollback" }}
{{- if or $replicasChanged (dig "status" "readyReplicas" 0 $statefulSet) }}
{{- $preHooks = append $preHooks "pre-upgrade" }}
{{- $postHooks = append $postHooks "post-upgrade" }}
{{- end }}

{{- /* Members must be removed before their pods stop, and added before `helm --wait` waits for their pods. */}}
{{- include "dkv.membershipJob" (dict "root" . "name" "scale" "hooks" $preHooks) }}
{{- include "dkv.membershipJob" (dict "root" . "name" "await-members" "hooks" $postHooks "waits" true) }}

{{- /*
An install cannot use a hook: `helm --wait` would first wait for pods that cannot be ready until they are members.
A new cluster has only its initial members, and volumes from an earlier install may have any membership.
*/}}
{{- $existingClaim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" .Release.Name) }}
{{- if and .Release.IsInstall (or $existingClaim (gt (int .Values.replicas) (int (include "dkv.initialMembers" .)))) }}
{{- include "dkv.membershipJob" (dict "root" . "name" "invite") }}
{{- end }}
