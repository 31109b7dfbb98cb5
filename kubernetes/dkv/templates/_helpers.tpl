{{/* The labels of a component. Argument: (list $ "node"). The cluster's Services and PodDisruptionBudget select only "node". */}}
{{- define "dkv.labels" -}}
app.kubernetes.io/name: dkv
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/*
The number of initial members. The deprecated alias `founders` takes precedence, because `initialMembers`
may merely hold its default. After `helm upgrade --reuse-values` from 0.4, `initialMembers` is missing altogether.
*/}}
{{- define "dkv.initialMembers" -}}
{{ .Values.founders | default .Values.initialMembers | int }}
{{- end }}

{{/* The comma-separated names of the StatefulSet's first N pods. Argument: (list $ N). */}}
{{- define "dkv.podNames" -}}
{{- $release := (first .).Release.Name }}
{{- range $i := until (int (last .)) }}{{ if $i }},{{ end }}{{ $release }}-{{ $i }}{{ end }}
{{- end }}

{{/* Settings of every pod. Together with "dkv.containerDefaults", they meet the `restricted` Pod Security profile. */}}
{{- define "dkv.podDefaults" -}}
automountServiceAccountToken: false
enableServiceLinks: false # The injected DKV_* variables could be mistaken for node options.
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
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
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{/* A container that runs a node or restores its volume. It must not depend on `replicas`, or scaling would restart the pods. */}}
{{- define "dkv.nodeContainer" -}}
{{ include "dkv.containerDefaults" . }}
resources: {{- toYaml .Values.resources | nindent 2 }}
env:
  - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
  - {name: DKV_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: DKV_HOST, value: "{name}.{{ .Release.Name }}-peers.$(NAMESPACE).svc"}
  - {name: DKV_INITIAL_CLUSTER, value: "{{ include "dkv.podNames" (list . (include "dkv.initialMembers" .)) }}"}
  - {name: DKV_DATA_DIR, value: /data/node}
  - {name: DKV_CERTS, value: /certs}
  - {name: DKV_PEER_KEY_FILE, value: /key/node.key}
  - {name: DKV_METRICS_ADDRESS, value: ":9464"}
  {{- if .Values.restore.until }}
  - {name: DKV_INITIAL_CLUSTER_STATE, value: existing}
  {{- end }}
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
  {{- with .Values.etcd.sharedUser }}
  - {name: DKV_ETCD_SHARED_USER, value: {{ quote . }}}
  {{- end }}
  {{- end }}
  {{- range $name, $value := .Values.env }}
  - {name: {{ $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
  {{- end }}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: tmp, mountPath: /tmp}
  - {name: certs, mountPath: /certs, readOnly: true}
  # Mount only this pod's own private key.
  - {name: keys, mountPath: /key/node.key, subPathExpr: $(DKV_NAME).key, readOnly: true}
  {{- if .Values.etcd.enabled }}
  - {name: etcd, mountPath: /etcd, readOnly: true} # A subPath mount would not receive renewed certificates.
  {{- end }}
{{- end }}

{{/*
A container that runs dkvctl. It connects directly to the initial members, because the Service has
no ready pods while there is no quorum. `volumeMounts` comes last, so that a caller can append to it.
*/}}
{{- define "dkv.dkvctlContainer" -}}
{{ include "dkv.containerDefaults" . }}
resources: {{- toYaml .Values.toolResources | nindent 2 }}
env:
  - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
  - {name: DKVCTL_CERTS, value: /certs}
  - name: DKVCTL_ENDPOINT
    value: >-
      {{- range include "dkv.podNames" (list . (include "dkv.initialMembers" .)) | splitList "," }}
      {{ . }}.{{ $.Release.Name }}-peers.$(NAMESPACE).svc:3000
      {{- end }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  - {name: certs, mountPath: /certs, readOnly: true}
{{- end }}

{{/* A pod for "dkv.dkvctlContainer" that has the admin's credentials. */}}
{{- define "dkv.adminPod" -}}
{{ include "dkv.clientPod" (list . "admin") }}
{{- end }}

{{/*
A pod for "dkv.dkvctlContainer" that has the credentials in the Secret RELEASE-NAME. Argument: (list $ "NAME").
`volumes` comes last, so that a caller can append to it.
*/}}
{{- define "dkv.clientPod" -}}
{{ include "dkv.podDefaults" (first .) }}
terminationGracePeriodSeconds: 1 # PID 1 ignores SIGTERM, and a cancelled Job must stop promptly.
volumes:
  - {name: tmp, emptyDir: {}}
  - {name: certs, secret: {secretName: {{ (first .).Release.Name }}-{{ last . }}, defaultMode: 288}} # 0440
{{- end }}
