{{- $nodes := include "dkv.labels" (list . "node") -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "dkv.labels" (list . "clients") | nindent 4 }}
  {{- if and .Values.outside.enabled .Values.outside.annotations }}
  annotations: {{ toJson .Values.outside.annotations }}
  {{- end }}
spec:
  type: {{ .Values.outside.enabled | ternary .Values.outside.type "ClusterIP" }}
  selector: {{- $nodes | nindent 4 }}
  ports:
    - name: client
      port: 3000
      {{- if and .Values.outside.enabled .Values.outside.nodePort }}
      nodePort: {{ .Values.outside.nodePort }}
      {{- end }}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-peers
  labels: {{- include "dkv.labels" (list . "peers") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Pods must find each other before they can become ready.
  selector: {{- $nodes | nindent 4 }}
  ports:
    - {name: peer, port: 2380}
    - {name: client, port: 3000}
    - {name: metrics, port: 9464}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379} # The etcd member list advertises this Service's DNS names.
    {{- end }}
