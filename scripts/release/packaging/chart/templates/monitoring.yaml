{{- $name := include "cirrus.name" . -}}
{{- $job := printf "%s/%s" .Release.Namespace $name -}}
{{- $labels := merge (include "cirrus.labels" . | fromYaml) (.Values.monitoring.labels | default dict) -}}
{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "cirrus.nodeLabels" . | nindent 6 }}
  endpoints:
    - port: http
      relabelings:
        - { action: replace, targetLabel: job, replacement: {{ $job | quote }} }
        # A pod's address changes with each restart.
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
{{- if .Values.monitoring.alerts }}
{{- /* Each release only alerts about its own nodes. */}}
{{- $rules := .Files.Get "alerts.yml" | fromYaml }}
{{- range $rules.groups }}
{{- range .rules }}
{{- $own := regexReplaceAll "\\b(cirrus_\\w+)(\\{([^}]*)\\})?" .expr "${1}{job=\"cirrus\",${3}}" }}
{{- $_ := set . "expr" ($own | replace ",}" "}" | replace "job=\"cirrus\"" (printf "job=%q" $job)) }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
