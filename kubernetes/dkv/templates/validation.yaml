{{- /* This template renders nothing. It rejects values with which the cluster would be unsafe or never start. */}}
{{- $name := .Release.Name }}
{{- $replicas := int .Values.replicas }}
{{- $initialMembers := int (include "dkv.initialMembers" .) }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" $name) }}
{{- fail (printf "Release name %q cannot be used as a host name. It must start with a letter and contain at most 40 lower-case letters, digits and hyphens." $name) }}
{{- end }}

{{- /* A template cannot distinguish an explicit initialMembers=3 from the default, so 3 never conflicts with the alias. */}}
{{- if and .Values.initialMembers (not (has (int .Values.initialMembers) (list 3 $initialMembers))) }}
{{- fail (printf "initialMembers=%d conflicts with its deprecated alias, founders=%d. Set only initialMembers, which cannot change after the first install." (int .Values.initialMembers) $initialMembers) }}
{{- end }}

{{- /*
An annotation on the volumes preserves `initialMembers`, even after `helm uninstall`. Its key must remain
"dkv/founders", because Kubernetes rejects any change to the volumeClaimTemplates of an existing StatefulSet.
*/}}
{{- $claims := dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $claim := first $claims | default (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name)) }}
{{- $installedInitialMembers := dig "metadata" "annotations" "dkv/founders" "" $claim | int }}
{{- if and $installedInitialMembers (ne $installedInitialMembers $initialMembers) }}
{{- fail (printf "This cluster was installed with initialMembers=%d, which cannot be changed. Keep --set initialMembers=%d, and use `replicas` to scale the cluster." $installedInitialMembers $installedInitialMembers) }}
{{- end }}

{{- if and .Release.IsInstall (not $installedInitialMembers) (lt $replicas $initialMembers) }}
{{- fail (printf "Bootstrapping the cluster needs all %d initial members, but replicas is %d. Increase replicas, or add --set initialMembers=%d." $initialMembers $replicas $replicas) }}
{{- end }}

{{- if and (eq $initialMembers 1) (gt $replicas 1) }}
{{- fail "A cluster with one initial member cannot grow: if that pod lost its volume, it would bootstrap a second cluster. Install a release with initialMembers=3, and restore a backup into it (docs/kubernetes.md)." }}
{{- end }}

{{- if and .Values.backup.enabled (not .Values.admin.enabled) }}
{{- fail "Backups need admin.enabled=true, because the admin pod mounts the backup volume." }}
{{- end }}
