{{- if .Values.restore.until -}}
# Keeps the nodes from bootstrapping an empty cluster. It outlives the restore's values and the release,
# because either may be removed after a restore that failed.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "dkv.fullname" . }}-restore-guard
  labels: {{- include "dkv.labels" (list . "node") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    kustomize.toolkit.fluxcd.io/prune: disabled
data:
  DKV_INITIAL_CLUSTER_STATE: existing
{{- end }}
