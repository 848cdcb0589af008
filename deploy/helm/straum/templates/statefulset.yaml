{{- $name := include "straum.name" . }}
{{- $protocol := include "straum.protocol" . }}
{{- $store := .Values.bucket.url | default .Values.postgres.url }}
{{- $databases := pick .Values "postgres" "outbox" }}
{{- $secretVolumes := include "straum.secretVolumes" . | fromYaml -}}
# Clustered brokers have no state, but clients need a stable hostname for each.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "straum.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-brokers
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel # Updates still replace one broker at a time.
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "straum.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "straum.selectorLabels" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations: {{- merge (dict "kubectl.kubernetes.io/default-container" "broker") (.Values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      # A service named straum-server would add variables that the broker rejects as unknown options.
      enableServiceLinks: false
      # A stopping broker takes up to 8 seconds to send its clients to the other brokers.
      terminationGracePeriodSeconds: 30
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "priorityClassName" "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" }}
      {{- with get $.Values $key }}
      {{- dict $key . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      {{- if and $store (not .Values.topologySpreadConstraints) }}
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "straum.selectorLabels" $ | nindent 14 }}
        {{- end }}
      {{- end }}
      {{- if or $store .Values.initContainers }}
      initContainers:
        {{- if $store }}
        # A new pod has a new IP address, but Kubernetes' DNS caches the previous answer for 30 seconds.
        # A broker leads partitions as soon as it starts, so it waits until clients can find it.
        - name: await-dns
          {{- include "straum.container" . | nindent 10 }}
          command: [sh, -c, "trap exit TERM; sleep 35 & wait"]
        {{- end }}
        {{- with .Values.initContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
      containers:
        - name: broker
          {{- include "straum.container" . | nindent 10 }}
          command: [straum, serve]
          args:
            {{- if $store }}
            - {{ print "--store=" $store | quote }}
            {{- else }}
            - --data-dir=/data
            {{- end }}
            {{- if and .Values.bucket.url .Values.postgres.url }}
            - {{ print "--journal=" .Values.postgres.url | quote }}
            {{- end }}
            {{- if .Values.outbox.url }}
            - {{ print "--outbox=" (include "straum.outboxUrl" .) | quote }}
            {{- end }}
            - --node-id=$(POD_INDEX)
            - --listen={{ $protocol }}://0.0.0.0:9092
            - --advertise=$(POD_NAME).{{ include "straum.brokerDomain" . }}:9092
            {{- with .Values.external.domain }}
            - --listen={{ $protocol }}://0.0.0.0:9094
            - --advertise=$(POD_NAME).{{ . }}:9094
            {{- end }}
            - --monitor={{ if .Values.tls.console }}https://{{ end }}0.0.0.0:8092
            {{- if .Values.tls.secret }}
            - --tls-certificate=/etc/straum/tls/tls.crt
            - --tls-key=/etc/straum/tls/tls.key
            {{- end }}
            {{- if .Values.tls.clientCaSecret }}
            - --tls-client-ca=/etc/straum/client-ca/ca.crt
            {{- end }}
            {{- if .Values.auth.usersSecret }}
            - --users=/etc/straum/users/users.txt
            {{- end }}
            {{- range .Values.auth.superUsers }}
            - {{ print "--super-user=" . | quote }}
            {{- end }}
            {{- if .Values.auth.acls }}
            - --acls
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_INDEX
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            {{- if .Values.postgres.passwordSecret }}
            - name: STRAUM_POSTGRES_PASSWORD_FILE
              value: /etc/straum/postgres-password/password
            {{- end }}
            {{- if .Values.postgres.caSecret }}
            - name: PGSSLMODE
              value: verify-full
            - name: PGSSLROOTCERT
              value: /etc/straum/postgres-ca/ca.crt
            {{- end }}
            {{- range $option, $value := .Values.config }}
            - name: STRAUM_SERVER_{{ replace "-" "_" $option | upper }}
              value: {{ include "straum.optionValue" $value | quote }}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.bucket.credentialsSecret }}
          envFrom:
            - secretRef:
                name: {{ quote . }}
          {{- end }}
          ports:
            - name: kafka
              containerPort: 9092
            {{- if .Values.external.domain }}
            - name: external
              containerPort: 9094
            {{- end }}
            - name: monitor
              containerPort: 8092
          {{- range $probe, $path := dict "startupProbe" "/livez" "livenessProbe" "/livez" "readinessProbe" "/readyz" }}
          {{ $probe }}:
            httpGet:
              path: {{ $path }}
              port: monitor
              scheme: {{ $.Values.tls.console | ternary "HTTPS" "HTTP" }}
            {{- with get $.Values $probe }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: scratch
              mountPath: /tmp
            {{- if not $store }}
            - name: data
              mountPath: /data
            {{- end }}
            {{- range $volume, $_ := $secretVolumes }}
            - name: {{ $volume }}
              mountPath: /etc/straum/{{ $volume }}
              readOnly: true
            {{- end }}
            {{- range $key, $database := $databases }}
            {{- if $database.passwordSecret }}
            - name: {{ $key }}-password # With a subPath, the kubelet would not update the file.
              mountPath: /etc/straum/{{ $key }}-password
              readOnly: true
            {{- end }}
            {{- end }}
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: scratch # For compaction.
          emptyDir: {}
        {{- range $volume, $secret := $secretVolumes }}
        - name: {{ $volume }}
          secret:
            secretName: {{ quote $secret }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- range $key, $database := $databases }}
        {{- with $database.passwordSecret }}
        - name: {{ $key }}-password
          secret:
            secretName: {{ quote . }}
            defaultMode: 292 # 0444, so that a pod without an fsGroup can read it.
            items: # The secret may also have the passwords of other roles.
              - key: {{ quote $database.passwordKey }}
                path: password
        {{- end }}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if not $store }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- end }}
