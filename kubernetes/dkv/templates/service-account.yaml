{{- $name := include "dkv.fullname" . }}
{{- $labels := include "dkv.labels" (list . "node") }}
{{- $account := .Values.serviceAccount | default dict }}
{{- if dig "create" true $account }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "dkv.serviceAccountName" . | quote }}
  labels: {{- $labels | nindent 4 }}
  {{- with $account.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: {{ $account.automount | default false }}
{{- end }}
{{- if dig "create" true (.Values.rbac | default dict) }}
---
# A stopping pod reads its StatefulSet to tell a scale-down from a restart.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name | quote }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name | quote }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name | quote }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name | quote }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "dkv.serviceAccountName" . | quote }}}
{{- end }}
