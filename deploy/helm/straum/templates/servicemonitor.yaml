{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "straum.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- merge (include "straum.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "straum.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: brokers
  endpoints:
    - port: monitor
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings: # The dashboard and the alert rules take each job for one cluster.
        - targetLabel: job
          replacement: {{ .Release.Namespace }}/{{ include "straum.name" . }}
      {{- if .Values.tls.console }}
      {{- $serverName := dict "serverName" (printf "%s.%s.svc" (include "straum.name" .) .Release.Namespace) }}
      scheme: https
      tlsConfig: {{- merge dict .Values.serviceMonitor.tlsConfig $serverName | toYaml | nindent 8 }}
      {{- end }}
{{- end }}
