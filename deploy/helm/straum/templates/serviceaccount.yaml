apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "straum.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "straum.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
