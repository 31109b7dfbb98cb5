{{- /*
Hooks with which Helm rejects an unsafe change of `replicas` before it touches any pod, and waits for new voters.
Scaling also works without them: see membership.yaml.
*/}}

{{- /* A hook that runs `dkvctl member set`. */}}
{{- define "dkv.membershipJob" }}
{{- $labels := include "dkv.labels" (list .root "scaling") }}
{{- $members := include "dkv.podNames" (list .root .root.Values.replicas) | splitList "," }}
{{- $seconds := int .root.Values.scaleWaitSeconds }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "dkv.fullname" .root }}-{{ .name }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/hook: {{ join "," .hooks }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # A hook must not change the membership after Helm has timed out.
  backoffLimit: 0
  activeDeadlineSeconds: {{ mul $seconds 2 | add 40 }}
  template:
    metadata:
      labels: {{- include "dkv.podLabels" (list .root "scaling") | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- /* A hook can run before the release's service account is created. */}}
      {{- $account := include "dkv.serviceAccountName" .root }}
      {{- if lookup "v1" "ServiceAccount" .root.Release.Namespace $account }}
      serviceAccountName: {{ $account | quote }}
      {{- end }}
      containers:
        - name: dkvctl
          command: [dkvctl, member, set, --yes, --wait={{ $seconds }}s, {{ if not .waits }}--no-wait, {{ end }}{{ join ", " $members }}]
          workingDir: /tmp
          {{- include "dkv.dkvctlContainer" .root | nindent 10 }}
      {{- include "dkv.clientPod" (list .root "admin") | nindent 6 }}
{{- end }}

{{- if include "dkv.isConnected" . }}
{{- /*
An upgrade skips the hooks if `replicas` is unchanged and no pod is ready, because it may be meant to restore the quorum.
Any other upgrade runs them, because an earlier failed upgrade may have changed the membership but not the pods.
A rollback runs the hooks that were rendered for the old revision, so rollback hooks are always rendered.
*/}}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "dkv.fullname" .) }}
{{- $replicasChanged := ne (dig "metadata" "annotations" "dkv/members" "" $statefulSet | int) (.Values.replicas | int) }}
{{- $preHooks := list "pre-rollback" }}
{{- $postHooks := list "post-rollback" }}
{{- if or $replicasChanged (include "dkv.hasReadyNode" .) }}
{{- $preHooks = append $preHooks "pre-upgrade" }}
{{- $postHooks = append $postHooks "post-upgrade" }}
{{- end }}

{{- include "dkv.membershipJob" (dict "root" . "name" "scale" "hooks" $preHooks) }}
{{- include "dkv.membershipJob" (dict "root" . "name" "await-members" "hooks" $postHooks "waits" true) }}
{{- end }}
