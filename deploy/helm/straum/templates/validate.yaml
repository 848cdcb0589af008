{{- /* Rejects the mistakes that values.schema.json cannot express or explain. */ -}}
{{- $protocol := include "straum.protocol" . }}
{{- with .Values }}

{{- if and (gt (int .replicas) 1) (not (or .postgres.url .bucket.url)) }}
{{- fail "replicas > 1 requires postgres.url or bucket.url: brokers form a cluster through shared storage" }}
{{- end }}

{{- range $key, $database := pick . "postgres" "outbox" }}
{{- if not (regexMatch "^(postgres(ql)?://|$)" $database.url) }}
{{- fail (printf "%s.url must look like postgres://USER@HOST/DATABASE" $key) }}
{{- end }}
{{- if regexMatch "://[^/@]*:[^/@]*@|[?&]password=" $database.url }}
{{- fail (printf "%[1]s.url must not contain a password; name a secret in %[1]s.passwordSecret" $key) }}
{{- end }}
{{- if and (or $database.passwordSecret $database.caSecret) (not $database.url) }}
{{- fail (printf "%[1]s.passwordSecret and %[1]s.caSecret require %[1]s.url" $key) }}
{{- end }}
{{- end }}

{{- if not (regexMatch "^((s3|gs|az)://|$)" .bucket.url) }}
{{- fail "bucket.url must start with s3://, gs:// or az://" }}
{{- end }}

{{- if and .bucket.credentialsSecret (not .bucket.url) }}
{{- fail "bucket.credentialsSecret requires bucket.url" }}
{{- end }}

{{- if and (or .tls.clientCaSecret .tls.console) (not .tls.secret) }}
{{- fail "tls.clientCaSecret and tls.console require tls.secret" }}
{{- end }}

{{- $clientAuth := include "straum.optionValue" (dig "ssl-client-auth" "required" .config) }}
{{- if not (or (hasPrefix "SASL" $protocol) (has $clientAuth (list "required" "SSL=required"))) }}
{{- fail "config.ssl-client-auth must be required unless clients authenticate with SASL" }}
{{- end }}

{{- $authenticates := or (hasPrefix "SASL" $protocol) .tls.clientCaSecret }}
{{- if and .auth.acls (not (and .auth.superUsers $authenticates)) }}
{{- fail "auth.acls requires auth.superUsers, and auth.usersSecret or tls.clientCaSecret" }}
{{- end }}

{{- if and .external.domain (not (and .tls.secret $authenticates)) }}
{{- fail "external.domain requires tls.secret, and auth.usersSecret or tls.clientCaSecret" }}
{{- end }}

{{- $managed := list "data-dir" "store" "journal" "outbox" "listen" "advertise" "node-id" "monitor" }}
{{- $managed = concat $managed (list "tls-certificate" "tls-key" "tls-client-ca" "users" "super-user" "acls") }}
{{- range $option, $_ := .config }}
{{- if contains "." $option }}
{{- fail (printf "config.%s must be written with dashes: %s" $option (replace "." "-" $option)) }}
{{- end }}
{{- if has $option $managed }}
{{- fail (printf "config.%s is not allowed, because the chart sets that option; see values.yaml" $option) }}
{{- end }}
{{- end }}

{{- if contains "@" (toString (get .config "schema-registry")) }}
{{- fail "config.schema-registry must not contain credentials; set STRAUM_SERVER_SCHEMA_REGISTRY in env, with a secretKeyRef" }}
{{- end }}

{{- range .env }}
{{- if has .name (list "STRAUM_SERVER_OAUTH_KEYS" "STRAUM_SERVER_SSL_CLIENT_AUTH") }}
{{- fail (printf "%s is not allowed in env, because it decides how clients authenticate; set the option in config" .name) }}
{{- end }}
{{- end }}

{{- end }}
