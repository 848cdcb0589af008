{{- if and .Values.podDisruptionBudget.enabled (gt (int .Values.replicas) 1) -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "straum.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "straum.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.podDisruptionBudget.maxUnavailable }}
  unhealthyPodEvictionPolicy: AlwaysAllow # A storage outage must not block the drain of a node.
  selector:
    matchLabels: {{- include "straum.selectorLabels" . | nindent 6 }}
{{- end }}
