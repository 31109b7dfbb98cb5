{{- /* This template renders nothing. It rejects values with which the cluster would be unsafe or never start. */}}
{{- $name := include "dkv.fullname" . }}
{{- $replicas := int .Values.replicas }}
{{- $initialMembers := int .Values.initialMembers }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" $name) }}
{{- fail (printf "The name %q cannot be used as a host name. It must start with a letter and contain at most 40 lower-case letters, digits and hyphens. Change the release name, or set fullnameOverride." $name) }}
{{- end }}

{{- /*
An annotation on the volumes preserves `initialMembers`, even after `helm uninstall`. Its key must remain
"dkv/initial-members", because Kubernetes rejects any change to the volumeClaimTemplates of an existing StatefulSet.
*/}}
{{- $claims := dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $claim := first $claims | default (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name)) }}
{{- $installedInitialMembers := dig "metadata" "annotations" "dkv/initial-members" "" $claim | int }}
{{- if and $installedInitialMembers (ne $installedInitialMembers $initialMembers) }}
{{- fail (printf "This cluster was installed with initialMembers=%d, which cannot be changed. Keep --set initialMembers=%d, and use `replicas` to scale the cluster." $installedInitialMembers $installedInitialMembers) }}
{{- end }}

{{- if and .Release.IsInstall (not $installedInitialMembers) (lt $replicas $initialMembers) }}
{{- fail (printf "Bootstrapping the cluster needs all %d initial members, but replicas is %d. Increase replicas, or add --set initialMembers=%d. To render manifests for an existing cluster, add --is-upgrade." $initialMembers $replicas $replicas) }}
{{- end }}

{{- if and (eq $initialMembers 1) (gt $replicas 1) }}
{{- fail "A cluster with one initial member cannot grow: if that pod lost its volume, it would bootstrap a second cluster. Install a release with initialMembers=3, and restore a backup into it (docs/kubernetes-recovery.md)." }}
{{- end }}

{{- $backup := .Values.backup }}
{{- /* A pattern in the schema would print the rejected value, which may be a private key. */}}
{{- range $backup.recipients }}
{{- if not (regexMatch "^age1[0-9a-z]+$" .) }}
{{- fail "backup.recipients contains something other than a public key. Use the age1... value that `dkvctl backup keygen` prints." }}
{{- end }}
{{- end }}
{{- if and $backup.recipients $backup.noEncryption }}
{{- fail "backup.recipients conflicts with backup.noEncryption. Set only one of them." }}
{{- end }}
{{- if $backup.url }}
{{- $isDirectory := or (hasPrefix "file://" $backup.url) (not (contains "://" $backup.url)) }}
{{- $isMounted := false }}
{{- range .Values.volumeMounts }}
{{- $isMounted = or $isMounted (hasPrefix (printf "%s/" (clean .mountPath)) (printf "%s/" (trimPrefix "file://" $backup.url))) }}
{{- end }}
{{- if and $isDirectory (not $isMounted) }}
{{- fail "backup.url is neither a bucket nor a directory in volumeMounts. Use a URL such as s3://BUCKET/PATH, or set only backup.enabled=true to back up to a volume." }}
{{- end }}
{{- if not (or $isDirectory $backup.recipients $backup.noEncryption) }}
{{- fail "Backups in a bucket need a public key. Create one with `dkvctl backup keygen FILE` and add it to backup.recipients, or set backup.noEncryption=true." }}
{{- end }}
{{- end }}

{{- /* A forgotten value would silently apply to the next restore. */}}
{{- range list "url" "supersede" "keepRevision" "resetAccessSecret" }}
{{- if and (get $.Values.restore .) (not $.Values.restore.until) }}
{{- fail (printf "restore.%s needs a deadline. Set restore.until to a time within the next 24 hours, or clear both values if the restore has finished." .) }}
{{- end }}
{{- end }}
{{- range list "toTime" "toRevision" "timeline" }}
{{- if and (get $.Values.restore .) (not $.Values.restore.url) }}
{{- fail (printf "restore.%s needs restore.url. If the restore has finished, clear this value too." .) }}
{{- end }}
{{- end }}
{{- if and .Values.restore.keepRevision .Values.restore.url }}
{{- fail "restore.keepRevision conflicts with restore.url, because a repeated restore would reuse revisions. Clear restore.url, and send the snapshot with `kubectl attach`." }}
{{- end }}
{{- if and .Values.restore.keepRevision .Values.restore.supersede }}
{{- fail "restore.keepRevision conflicts with restore.supersede, because the discarded writes' revisions would be reused. Set restore.keepRevision=false." }}
{{- end }}
{{- if and .Values.restore.until (ne (dig "DKV_INITIAL_CLUSTER_STATE" "existing" .Values.env) "existing") }}
{{- fail "env.DKV_INITIAL_CLUSTER_STATE would let the pods bootstrap an empty cluster instead of the restored one. Remove it." }}
{{- end }}
{{- if and .Values.restore.toTime .Values.restore.toRevision }}
{{- fail "restore.toTime conflicts with restore.toRevision. Set only one of them." }}
{{- end }}

{{- if and (.Values.ingress).enabled (not (and .Values.dashboard.enabled .Values.ingress.hosts)) }}
{{- fail "The Ingress serves the dashboard. Set dashboard.enabled=true and ingress.hosts." }}
{{- end }}
