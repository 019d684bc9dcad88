{{/* The name of the StatefulSet, with which all other names begin. Those of Jobs may have 63 characters. */}}
{{- define "cirrus.name" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,47}$" $name) -}}
{{- fail (printf "the release's name gives %q, which must begin with a letter, and may have 48 characters and no dot" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "cirrus.labels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "cirrus.nodeLabels" -}}
{{ include "cirrus.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* What follows a pod's name in its address. */}}
{{- define "cirrus.domain" -}}
{{ include "cirrus.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The addresses of the first pods. Takes the chart and their number. */}}
{{- define "cirrus.addresses" -}}
{{- $chart := first . -}}
{{- range $ordinal := until (int (last .)) -}}
{{ if $ordinal }},{{ end }}{{ include "cirrus.name" $chart }}-{{ $ordinal }}.{{ include "cirrus.domain" $chart }}:7100
{{- end -}}
{{- end }}

{{/* Where to find the cluster. This never changes, so that growing and shrinking restart no pod. The service finds it without these pods. */}}
{{- define "cirrus.seeds" -}}
{{ include "cirrus.addresses" (list . 3) }},{{ include "cirrus.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:7100
{{- end }}

{{/* The settings are part of the pod, since a shared ConfigMap would also change for the pods that an update has not reached yet. */}}
{{- define "cirrus.configVolume" -}}
{ name: config, downwardAPI: { items: [{ path: cirrus.toml, fieldRef: { fieldPath: "metadata.annotations['cirrus/config']" } }] } }
{{- end }}

{{/* The settings of every pod. */}}
{{- define "cirrus.pod" -}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- end }}

{{/* The settings of every container. */}}
{{- define "cirrus.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The same, for a container that only sends a few requests. */}}
{{- define "cirrus.client" -}}
{{ include "cirrus.container" . }}
resources:
  requests: { cpu: 50m, memory: 64Mi }
  limits: { cpu: 500m, memory: 128Mi }
{{- end }}

{{/* Writes settings as TOML, without those that are null. Helm reads every number as a fraction, which its own toToml would write as 8.0. */}}
{{- define "cirrus.config" -}}
{{- range $name, $value := . -}}
{{- if kindIs "map" $value -}}
{{- range $key, $setting := $value -}}
{{- if not (kindIs "invalid" $setting) -}}
{{ $name }}.{{ $key }} = {{ toJson $setting }}
{{ end -}}
{{- end -}}
{{- else if not (kindIs "invalid" $value) -}}
{{ $name }} = {{ toJson $value }}
{{ end -}}
{{- end -}}
{{- end }}
