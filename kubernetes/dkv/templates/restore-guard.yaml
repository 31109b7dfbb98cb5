{{- $name := printf "%s-restore-guard" (include "dkv.fullname" .) }}
{{- $guard := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- /* Helm refuses to take over one that it does not manage, such as that of the installation's last step. */}}
{{- $isManaged := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $guard) .Release.Name }}
{{- $isForRestore := and .Values.restore.until (or $isManaged (not $guard)) }}
{{- if or $isForRestore (and (not $guard) (include "dkv.hasReadyNode" .)) -}}
# Keeps the nodes from bootstrapping an empty cluster, once a restore has begun or an upgrade has found a ready pod.
# It outlives the restore's values and the release, because either may be removed after a restore that failed.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "dkv.labels" (list . "node") | nindent 4 }}
  annotations:
    {{- if not $isForRestore }}
    helm.sh/hook: pre-upgrade # A hook belongs to no revision, so rollbacks leave it alone.
    helm.sh/hook-weight: "-1"
    {{- end }}
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    kustomize.toolkit.fluxcd.io/prune: disabled
data:
  DKV_INITIAL_CLUSTER_STATE: existing
{{- end }}
