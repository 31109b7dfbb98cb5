{{- /* This file makes no object. It refuses values that would harm the cluster or never start. */}}
{{- $name := .Release.Name }}
{{- $replicas := int .Values.replicas }}
{{- $founders := int .Values.founders }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" $name) }}
{{- fail "The release's name becomes a host name. Begin it with a letter, and use at most 40 letters, digits and dashes." }}
{{- end }}

{{- /* The volumes remember the founders, also after `helm uninstall`. */}}
{{- $claims := dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $claim := first $claims | default (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name)) }}
{{- $before := dig "metadata" "annotations" "dkv/founders" "" $claim | int }}
{{- if and $before (ne $before $founders) }}
{{- fail (printf "This cluster was installed with founders=%d, and its founders never change. Keep --set founders=%d; `replicas` sets the number of members." $before $before) }}
{{- end }}

{{- if and .Release.IsInstall (not $before) (lt $replicas $founders) }}
{{- fail (printf "The first start needs all %d founders, but replicas is %d. Raise replicas, or add --set founders=%d." $founders $replicas $replicas) }}
{{- end }}

{{- if and (eq $founders 1) (gt $replicas 1) }}
{{- fail "A cluster with one founder cannot grow: if that pod lost its volume, it would form a second cluster. Install a release with founders=3, and restore a backup into it (docs/kubernetes.md)." }}
{{- end }}

{{- if and .Values.backup.enabled (not .Values.admin.enabled) }}
{{- fail "Backups need admin.enabled=true, because the admin's pod holds their volume." }}
{{- end }}
