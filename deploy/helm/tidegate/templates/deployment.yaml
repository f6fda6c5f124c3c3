{{- $name := include "tidegate.name" . }}
{{- $containers := include "tidegate.containers" . | fromJson }}
{{- $cluster := empty .Values.kafka.secret | ternary "the built-in core" "Kafka" }}
{{- $before := lookup "apps/v1" "Deployment" .Release.Namespace $name | dig "metadata" "annotations" "tidegate/cluster" $cluster }}
{{- if ne $before $cluster }}
  {{- fail (printf "this gateway's events are in %s, and the chart can't move them to %s; keep kafka.secret as it was, or install another release" $before $cluster) }}
{{- end }}
{{- /* These defaults are not in values.yaml, because `helm upgrade --reuse-values` ignores that file's new entries. */}}
{{- $podSecurity := dict
  "runAsNonRoot" true "runAsUser" 1883 "runAsGroup" 1883 "fsGroup" 1883 "fsGroupChangePolicy" "OnRootMismatch"
  "seccompProfile" (dict "type" "RuntimeDefault")
}}
{{- $security := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- range .Values.extraEnv }}
  {{- if regexMatch "^(TZ|TIDEGATE_(CONTAINER|WORKLOAD|SETUP_.*))$" .name }}
    {{- fail (printf "extraEnv has %s, but the chart derives that variable from its values, such as timeZone and host; set those instead" .name) }}
  {{- end }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "tidegate.labels" . }}
  annotations:
    tidegate/cluster: {{ $cluster }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ include "tidegate.labels" . }}
  template:
    metadata:
      labels: {{ include "tidegate.labels" . }}
      annotations:
        kubectl.kubernetes.io/default-container: admin
        tidegate/rules-sha256: {{ .Values.alarms.rules | default "" | sha256sum | quote }}
        {{- range $key, $value := .Values.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # The variables for a Service named tidegate-core would be read as settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      # These names are in the gateway's certificates and settings.
      hostAliases:
        - {ip: 127.0.0.1, hostnames: [core, bridge]}
      # Without OnRootMismatch, each start would walk through all data, and make the keys readable for the group.
      securityContext: {{ include "tidegate.overlay" (list $podSecurity .Values.podSecurityContext) }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "serviceAccountName" "nodeSelector" "tolerations" "affinity" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      containers:
        {{- range $service, $one := $containers }}
        - name: {{ $service }}
          image: {{ required "image is missing; push tidegate-server to your registry, and give --set image=REGISTRY/tidegate-server:TAG" $.Values.image | quote }}
          imagePullPolicy: {{ $.Values.imagePullPolicy }}
          args: [service, {{ $service }}, --ready-file=/dev/shm/{{ $service }}.json]
          workingDir: /tmp
          env:
            - {name: TIDEGATE_CONTAINER, value: kubernetes}
            - {name: TIDEGATE_WORKLOAD, value: {{ include "tidegate.workload" $ | quote }}}
            - {name: TZ, value: {{ include "tidegate.literal" $.Values.timeZone }}}
            {{- if eq $service "admin" }}
            {{- range $option, $value := include "tidegate.setup" $ | fromJson }}
            - {name: TIDEGATE_SETUP_{{ $option }}, value: {{ include "tidegate.literal" $value }}}
            {{- end }}
            {{- with $.Values.alarms.notifySecret }}
            - name: TIDEGATE_SETUP_NOTIFY
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: url}
            {{- end }}
            {{- end }}
            {{- range $.Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with $one.ports }}
          ports:
            {{- range $port, $number := . }}
            - {name: {{ $port }}, containerPort: {{ $number }}}
            {{- end }}
          {{- end }}
          {{- /* A liveness or startup probe would kill a long restore. A service that hangs exits by its own watchdog. */}}
          readinessProbe:
            exec:
              command: [python, -IS, /opt/healthcheck.py, /dev/shm/{{ $service }}.json]
            timeoutSeconds: 10
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ $one.resources | default dict | toJson }}
          securityContext: {{ include "tidegate.overlay" (list $security $.Values.securityContext) }}
          volumeMounts:
            - {name: gateway, mountPath: /var/lib/tidegate}
            - {name: tmp-{{ $service }}, mountPath: /tmp}
            {{- if eq $service "admin" }}
            - {name: ca, mountPath: /var/lib/tidegate-ca}
            - {name: backups, mountPath: /backups}
            - {name: rules, mountPath: /rules, readOnly: true}
            {{- end }}
            {{- range $one.secrets }}
            - {name: {{ include "tidegate.secretVolume" . }}, mountPath: /secrets/{{ . }}, readOnly: true}
            {{- end }}
        {{- end }}
      volumes:
        {{- range $volume, $claim := .Values.persistence }}
        - name: {{ $volume }}
          persistentVolumeClaim: {claimName: {{ $claim.existingClaim | default (print $name "-" $volume) | quote }}}
        {{- end }}
        - name: rules
          configMap: {name: {{ $name }}-rules}
        {{- range $service, $_ := $containers }}
        - name: tmp-{{ $service }}
          emptyDir: {}
        {{- end }}
        {{- /* A missing Secret must not keep the bridge from starting. The setup reports the missing file. */}}
        {{- range $containers.admin.secrets }}
        - name: {{ include "tidegate.secretVolume" . }}
          secret: {secretName: {{ quote . }}, optional: true}
        {{- end }}
