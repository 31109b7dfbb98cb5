{{/*
The application's name in labels. .Chart.Name is a subchart's alias, which keeps the selectors of two clusters in one
release apart. A cluster that is named after its release always uses "dkv", so that it can become a subchart later.
*/}}
{{- define "dkv.name" -}}
{{ .Values.nameOverride | default (eq (include "dkv.fullname" .) .Release.Name | ternary "dkv" .Chart.Name) }}
{{- end }}

{{/*
The prefix of all object names. Unlike in `helm create`, the default has no "-dkv" suffix: pod names are also
member names, which certificates and data directories record, so they must stay the same for existing releases.
*/}}
{{- define "dkv.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride }}
{{- else if contains (.Values.nameOverride | default "") .Release.Name }}
{{- .Release.Name }}
{{- else }}
{{- .Release.Name }}-{{ .Values.nameOverride }}
{{- end }}
{{- end }}

{{/* The comma-separated names of the StatefulSet's first N pods. Argument: (list $ N). */}}
{{- define "dkv.podNames" -}}
{{- $name := include "dkv.fullname" (first .) }}
{{- range $i := until (int (last .)) }}{{ if $i }},{{ end }}{{ $name }}-{{ $i }}{{ end }}
{{- end }}

{{- define "dkv.serviceAccountName" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- $account.name | default (dig "create" true $account | ternary (include "dkv.fullname" .) "default") }}
{{- end }}

{{/* The labels that select a component. Selectors are immutable. Argument: (list $ "node"). */}}
{{- define "dkv.selectorLabels" -}}
app.kubernetes.io/name: {{ include "dkv.name" (first .) | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The labels of a component's objects. Argument: (list $ "node"). */}}
{{- define "dkv.labels" -}}
{{- $chart := (first .).Chart -}}
{{ include "dkv.selectorLabels" . }}
app.kubernetes.io/version: {{ quote $chart.AppVersion }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $chart.Name $chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* The labels of a component's pods. `podLabels` cannot override the selector. Argument: (list $ "node"). */}}
{{- define "dkv.podLabels" -}}
{{ merge (include "dkv.selectorLabels" . | fromYaml) ((first .).Values.podLabels | default dict) | toYaml }}
{{- end }}
