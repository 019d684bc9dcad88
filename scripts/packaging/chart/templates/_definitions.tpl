{{/* The name of the StatefulSet, with which all other names begin. Those of Jobs may have 63 characters. */}}
{{- define "cirrus.name" -}}
{{- $name := ternary .Release.Name (printf "%s-cirrus" .Release.Name) (contains "cirrus" .Release.Name) -}}
{{- if or (gt (len $name) 48) (contains "." $name) -}}
{{- fail (printf "the release's name gives %q, which may have 48 characters and no dot" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "cirrus.labels" -}}
app.kubernetes.io/name: cirrus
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

{{/* Writes settings as TOML. Helm reads every number as a fraction, which its own toToml would write as 8.0. */}}
{{- define "cirrus.config" -}}
{{- range $name, $value := . -}}
{{- if kindIs "map" $value -}}
{{- range $key, $setting := $value -}}
{{ $name }}.{{ $key }} = {{ toJson $setting }}
{{ end -}}
{{- else -}}
{{ $name }} = {{ toJson $value }}
{{ end -}}
{{- end -}}
{{- end }}
