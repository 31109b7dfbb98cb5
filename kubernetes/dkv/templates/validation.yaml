{{- /* This template renders nothing. It rejects values with which the cluster would be unsafe or never start. */}}
{{- $name := .Release.Name }}
{{- $replicas := int .Values.replicas }}
{{- $initialMembers := int .Values.founders }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" $name) }}
{{- fail "The release's name becomes a host name. Begin it with a letter, and use at most 40 letters, digits and dashes." }}
{{- end }}

{{- /* The `founders` value is the number of initial members. An annotation on the volumes preserves it after `helm uninstall`. */}}
{{- $claims := dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $claim := first $claims | default (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name)) }}
{{- $installedInitialMembers := dig "metadata" "annotations" "dkv/founders" "" $claim | int }}
{{- if and $installedInitialMembers (ne $installedInitialMembers $initialMembers) }}
{{- fail (printf "This cluster was installed with founders=%d, and its founders never change. Keep --set founders=%d; `replicas` sets the number of members." $installedInitialMembers $installedInitialMembers) }}
{{- end }}

{{- if and .Release.IsInstall (not $installedInitialMembers) (lt $replicas $initialMembers) }}
{{- fail (printf "The first start needs all %d founders, but replicas is %d. Raise replicas, or add --set founders=%d." $initialMembers $replicas $replicas) }}
{{- end }}

{{- if and (eq $initialMembers 1) (gt $replicas 1) }}
{{- fail "A cluster with one founder cannot grow: if that pod lost its volume, it would form a second cluster. Install a release with founders=3, and restore a backup into it (docs/kubernetes.md)." }}
{{- end }}

{{- if and .Values.backup.enabled (not .Values.admin.enabled) }}
{{- fail "Backups need admin.enabled=true, because the admin's pod holds their volume." }}
{{- end }}
