{{/*
After `helm upgrade --reuse-values`, Helm uses the previous chart's defaults instead of values.yaml.
All templates must therefore tolerate the absence of any value that is added after chart 1.0.
*/}}

{{/*
Non-empty if Helm can see the release's namespace. Hooks are rendered only then, because `kubectl apply` would
create them as ordinary, immutable objects, and Argo CD would run them before the first install.
*/}}
{{- define "dkv.isConnected" -}}
{{ if lookup "v1" "ServiceAccount" .Release.Namespace "default" }}true{{ end }}
{{- end }}

{{/* Non-empty if Helm can see the backup agent's Secret. */}}
{{- define "dkv.hasAgentSecret" -}}
{{ if lookup "v1" "Secret" .Release.Namespace (printf "%s-backup-agent" (include "dkv.fullname" .)) }}true{{ end }}
{{- end }}

{{/* Non-empty if Helm can see a node that serves clients. */}}
{{- define "dkv.hasReadyNode" -}}
{{ if dig "status" "readyReplicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "dkv.fullname" .)) }}true{{ end }}
{{- end }}

{{/* The security context of every pod. OpenShift assigns ids itself, and would reject the image's. */}}
{{- define "dkv.podSecurityContext" -}}
{{- $imageIds := dict "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001 }}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $context = mergeOverwrite $context (.Values.podSecurityContext | default dict) }}
{{- range $field, $id := $imageIds }}
{{- if and ($.Capabilities.APIVersions.Has "security.openshift.io/v1") (eq (get $context $field | int) $id) }}
{{- $_ := unset $context $field }}
{{- end }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{/* Settings of every pod. Together with "dkv.containerDefaults", they meet the `restricted` Pod Security profile. */}}
{{- define "dkv.podDefaults" -}}
automountServiceAccountToken: {{ (.Values.serviceAccount).automount | default false }}
enableServiceLinks: false # The injected DKV_* variables could be mistaken for node options.
securityContext: {{- include "dkv.podSecurityContext" . | nindent 2 }}
{{- $pullSecrets := list }}
{{- range list .Values.imagePullSecrets (.Values.global).imagePullSecrets }}
{{- range . }}
{{- $pullSecrets = append $pullSecrets (kindIs "string" . | ternary (dict "name" .) .) }}
{{- end }}
{{- end }}
{{- with $pullSecrets }}
imagePullSecrets: {{ uniq . | toJson }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Settings of every container. */}}
{{- define "dkv.containerDefaults" -}}
{{- $repository := .Values.image.repository }}
{{- $hasRegistry := regexMatch `^(localhost|[^/]*[.:][^/]*)/` $repository }}
{{- if and (.Values.global).imageRegistry (not $hasRegistry) }}
{{- $repository = printf "%s/%s" .Values.global.imageRegistry $repository }}
{{- end -}}
image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- $context := dict "readOnlyRootFilesystem" true "allowPrivilegeEscalation" false "capabilities" (dict "drop" (list "ALL")) }}
securityContext: {{- mergeOverwrite $context (.Values.securityContext | default dict) | toYaml | nindent 2 }}
{{- end }}

{{/* Converts a map to entries of a container's `env`, each on a new line. */}}
{{- define "dkv.env" -}}
{{- range $name, $value := . }}
  - {name: {{ $name | quote }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
{{- end }}
{{- end }}

{{/* A node's probe. Argument: (list OVERRIDES "PATH" DEFAULTS). */}}
{{- define "dkv.probe" -}}
{{- $overrides := first . | default dict }}
{{- $probe := last . }}
{{- if not (pick $overrides "exec" "tcpSocket" "grpc") }}
{{- $_ := set $probe "httpGet" (dict "path" (index . 1) "port" "metrics") }}
{{- end }}
{{- mergeOverwrite $probe $overrides | toYaml }}
{{- end }}

{{/*
A container that runs a node or restores its volume. It must not depend on `replicas`, or scaling would restart the pods.
Argument: (list $ EXTRA_ENV). `volumeMounts` comes last, so that a caller can append to it.
*/}}
{{- define "dkv.nodeContainer" -}}
{{- $extraEnv := last . | default dict }}
{{- with first . -}}
{{ include "dkv.containerDefaults" . }}
resources: {{- toYaml .Values.resources | nindent 2 }}
env:
  - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
  - {name: DKV_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: DKV_HOST, value: "{name}.{{ include "dkv.fullname" . }}-peers.$(NAMESPACE).svc"}
  - {name: DKV_INITIAL_CLUSTER, value: "{{ include "dkv.podNames" (list . .Values.initialMembers) }}"}
  - {name: DKV_DATA_DIR, value: /data/node}
  - {name: DKV_CERTS, value: /certs}
  - {name: DKV_PEER_KEY_FILE, value: /key/node.key}
  - {name: DKV_METRICS_ADDRESS, value: ":9464"}
  {{- with .Values.featureLevelMax }}
  - {name: DKV_FEATURE_LEVEL_MAX, value: "{{ . }}"}
  {{- end }}
  {{- if .Values.etcd.enabled }}
  - {name: DKV_LISTEN_ETCD, value: ":2379"}
  - {name: DKV_ETCD_CERT, value: /etcd/tls.crt}
  - {name: DKV_ETCD_KEY, value: /etcd/tls.key}
  {{- if .Values.etcd.clientCertificates }}
  - {name: DKV_ETCD_CLIENT_CA, value: /etcd/ca.crt}
  {{- end }}
  {{- if or .Values.etcd.clientCertAuth .Values.etcd.sharedUser }}
  {{- if not (and .Values.etcd.clientCertAuth .Values.etcd.clientCertificates) }}
  {{- fail "etcd.sharedUser requires etcd.clientCertAuth, which requires etcd.clientCertificates" }}
  {{- end }}
  - {name: DKV_ETCD_CLIENT_CERT_AUTH, value: "true"}
  {{- end }}
  {{- with .Values.etcd.memoryMax }}
  - {name: DKV_ETCD_MEMORY_MAX, value: {{ quote . }}}
  {{- end }}
  {{- with .Values.etcd.sharedUser }}
  - {name: DKV_ETCD_SHARED_USER, value: {{ quote . }}}
  {{- end }}
  {{- end }}
  {{- include "dkv.env" (merge dict $extraEnv .Values.env) }}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: tmp, mountPath: /tmp}
  - {name: certs, mountPath: /certs, readOnly: true}
  # Mount only this pod's own private key.
  - {name: keys, mountPath: /key/node.key, subPathExpr: $(DKV_NAME).key, readOnly: true}
  {{- if .Values.etcd.enabled }}
  - {name: etcd, mountPath: /etcd, readOnly: true} # A subPath mount would not receive renewed certificates.
  {{- end }}
  {{- with .Values.volumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
{{- end }}

{{/* dkvctl connects directly to the initial members, because the Service has no ready pods while there is no quorum. */}}
{{- define "dkv.dkvctlEnv" -}}
env:
  - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
  - {name: DKVCTL_CERTS, value: /certs}
  - name: DKVCTL_ENDPOINT
    value: >-
      {{- range include "dkv.podNames" (list . .Values.initialMembers) | splitList "," }}
      {{ . }}.{{ include "dkv.fullname" $ }}-peers.$(NAMESPACE).svc:3000
      {{- end }}
{{- end }}

{{/* A container that runs dkvctl. `volumeMounts` comes last, so that a caller can append to it. */}}
{{- define "dkv.dkvctlContainer" -}}
{{ include "dkv.containerDefaults" . }}
resources: {{- toYaml .Values.toolResources | nindent 2 }}
{{ include "dkv.dkvctlEnv" . }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  - {name: certs, mountPath: /certs, readOnly: true}
{{- end }}

{{/*
A pod for "dkv.dkvctlContainer" that has the credentials in the Secret FULLNAME-SUFFIX. Argument: (list $ "SUFFIX").
`volumes` comes last, so that a caller can append to it.
*/}}
{{- define "dkv.clientPod" -}}
{{ include "dkv.podDefaults" (first .) }}
terminationGracePeriodSeconds: 1 # PID 1 ignores SIGTERM, and a cancelled membership change must stop promptly.
volumes:
  - {name: tmp, emptyDir: {}}
  - {name: certs, secret: {secretName: {{ include "dkv.fullname" (first .) }}-{{ last . }}, defaultMode: 288}} # 0440
{{- end }}

{{/* A "dkv.clientPod" that has the admin's credentials. */}}
{{- define "dkv.adminPod" -}}
serviceAccountName: {{ include "dkv.serviceAccountName" . | quote }}
{{ include "dkv.clientPod" (list . "admin") }}
{{- end }}
