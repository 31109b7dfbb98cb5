{{- $members := include "dkv.podNames" (list . .Values.replicas) | splitList "," -}}
# Adds and removes members to match the number of replicas, and becomes ready when it has done so.
# Unlike a Job, a Deployment can be updated in place, and never runs an old and a new member list at once.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "dkv.fullname" . }}-membership
  labels: {{- include "dkv.labels" (list . "membership") | nindent 4 }}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "dkv.selectorLabels" (list . "membership") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dkv.podLabels" (list . "membership") | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: member-set
    spec:
      initContainers:
        - name: member-set # The long timeout avoids a restart backoff while there is no leader.
          command: [dkvctl, member, set, --yes, --wait=1h, --no-wait, {{ join ", " $members }}]
          workingDir: /tmp
          {{- include "dkv.dkvctlContainer" . | nindent 10 }}
      containers:
        - name: done
          command: [sleep, infinity]
          workingDir: /
          {{- include "dkv.containerDefaults" . | nindent 10 }}
          resources: {{- toYaml .Values.toolResources | nindent 12 }}
      {{- include "dkv.adminPod" . | nindent 6 }}
