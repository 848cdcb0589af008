{{/* The prefix of all names. It leaves room for suffixes within Kubernetes' 63 characters. */}}
{{- define "straum.name" -}}
{{- $name := contains "straum" .Release.Name | ternary .Release.Name (print .Release.Name "-straum") -}}
{{- .Values.fullnameOverride | default $name | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "straum.selectorLabels" -}}
app.kubernetes.io/name: straum
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "straum.labels" -}}
{{ include "straum.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The settings of every container that runs Straum's image. */}}
{{- define "straum.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources: {{- toYaml .Values.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* The domain of the brokers' own hostnames. */}}
{{- define "straum.brokerDomain" -}}
{{ include "straum.name" . }}-brokers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The security protocol of all listeners. */}}
{{- define "straum.protocol" -}}
{{- if or .Values.auth.usersSecret (hasKey .Values.config "oauth-keys") }}SASL_{{ end -}}
{{- if .Values.tls.secret }}SSL{{ else }}PLAINTEXT{{ end -}}
{{- end }}

{{/* The secrets that brokers read as files, by the name of their directory in /etc/straum. */}}
{{- define "straum.secretVolumes" -}}
{{- with .Values.tls.secret }}
tls: {{ quote . }}
{{- end }}
{{- with .Values.tls.clientCaSecret }}
client-ca: {{ quote . }}
{{- end }}
{{- with .Values.auth.usersSecret }}
users: {{ quote . }}
{{- end }}
{{- with .Values.postgres.caSecret }}
postgres-ca: {{ quote . }}
{{- end }}
{{- with .Values.outbox.caSecret }}
outbox-ca: {{ quote . }}
{{- end }}
{{- end }}

{{/* The URL of the outbox. Its files are parameters, because variables would apply to both databases. */}}
{{- define "straum.outboxUrl" -}}
{{- $parameters := list }}
{{- if .Values.outbox.passwordSecret }}
{{- $parameters = append $parameters "password_file=/etc/straum/outbox-password/password" }}
{{- end }}
{{- if .Values.outbox.caSecret }}
{{- $parameters = append $parameters "sslmode=verify-full&sslrootcert=/etc/straum/outbox-ca/ca.crt" }}
{{- end }}
{{- .Values.outbox.url }}
{{- with $parameters }}{{ contains "?" $.Values.outbox.url | ternary "&" "?" }}{{ join "&" . }}{{ end }}
{{- end }}

{{/* The value of an option as text. Helm would print a large number as 6.048e+08. */}}
{{- define "straum.optionValue" -}}
{{- if kindIs "string" . }}{{ . }}
{{- else if kindIs "slice" . }}{{ join "," . }}
{{- else }}{{ toJson . }}
{{- end }}
{{- end }}
