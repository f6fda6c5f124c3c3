{{- define "tidegate.name" -}}
{{- contains "tidegate" .Release.Name | ternary .Release.Name (print "tidegate-" .Release.Name) | replace "." "-" -}}
{{- end }}

{{- define "tidegate.workload" -}}
-n {{ .Release.Namespace }} deploy/{{ include "tidegate.name" . }}
{{- end }}

{{- define "tidegate.labels" -}}
{{- dict "app.kubernetes.io/name" "tidegate" "app.kubernetes.io/instance" .Release.Name | toJson -}}
{{- end }}

{{/* The outer ports, as JSON. Tokens and the core's metadata contain them, so Kubernetes must not choose them. */}}
{{- define "tidegate.ports" -}}
{{- $ports := dict "sites" 8883 "readers" 9097 "operators" 9092 }}
{{- if eq .Values.service.type "NodePort" }}
  {{- $ports = dict "sites" 30883 "readers" 30097 "operators" 30092 }}
{{- end }}
{{- range $name, $port := omit (.Values.service.ports | default dict) "bridges" }}
  {{- if $port }}{{ $_ := set $ports $name $port }}{{ end }}
{{- end }}
{{- toJson $ports -}}
{{- end }}

{{/*
Which Kafka ports the Service has if the values don't name them: "closed" or "open". Earlier charts always published
them, and a gateway keeps its ports. So the Service and the claim of a new gateway get this annotation, and those that
exist without it count as open. The claim answers for a release that was uninstalled, and is now installed again.
*/}}
{{- define "tidegate.kafkaPortsDefault" -}}
{{- $name := include "tidegate.name" . }}
{{- $found := lookup "v1" "Service" .Release.Namespace $name | default (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (print $name "-gateway")) }}
{{- if $found }}{{ dig "metadata" "annotations" "tidegate/kafka-ports-default" "open" $found }}{{ else }}closed{{ end -}}
{{- end }}

{{/* The ports of the bridges after the first, as a JSON list. Each is the same inside and outside the pod. */}}
{{- define "tidegate.furtherPorts" -}}
{{- $count := kindIs "invalid" .Values.bridges | ternary 1 .Values.bridges | int }}
{{- if or (lt $count 1) (gt $count 32) }}
  {{- fail (printf "bridges is %d, but a gateway needs one, and an edge's list of bridges holds 32; give a number from 1 to the node's cores" $count) }}
{{- end }}
{{- $first := (.Values.service.ports | default dict).bridges | default (eq .Values.service.type "NodePort" | ternary 30885 8885) | int }}
{{- untilStep $first (add $first $count -1 | int) 1 | toJson -}}
{{- end }}

{{/* The same as a range, such as 8885-8887, or an empty text. */}}
{{- define "tidegate.furtherRange" -}}
{{- with include "tidegate.furtherPorts" . | fromJsonArray }}{{ list (first .) (last .) | uniq | join "-" }}{{ end -}}
{{- end }}

{{/* The containers by name, as JSON. Each has its resources, ports, settings and Secrets. */}}
{{- define "tidegate.containers" -}}
{{- $values := deepCopy .Values }}
{{- $bridgePorts := dict "sites" 8443 "metrics-bridge" 9102 }}
{{- range $index, $port := include "tidegate.furtherPorts" . | fromJsonArray }}
  {{- $_ := set $bridgePorts (print "bridge-" (add $index 2)) $port }}
  {{- $_ := set $bridgePorts (print "metrics-br-" (add $index 2)) (add 9202 (mul $index 100)) }}
  {{- if or (has (int $port) (list 8443 8884)) (and (ge (int $port) 9092) (le (int $port) 9107)) }}
    {{- fail (printf "a further bridge would get port %v, which the pod uses itself; change service.ports.bridges" $port) }}
  {{- end }}
{{- end }}
{{- $all := dict "bridge" (set $values.bridge "ports" $bridgePorts) }}
{{- if not $values.kafka.secret }}
  {{- $_ := set $all "core" (set $values.core "ports" (dict "readers" 9097 "operators" 9093 "metrics-core" 9103)) }}
{{- end }}
{{- $readers := dict "alarms" $values.alarms }}
{{- range $kind, $sink := $values.sinks }}
  {{- if or $sink.dsn $sink.settings }}
    {{- $_ := set $readers (print "sink-" $kind) $sink }}
  {{- end }}
{{- end }}
{{- $secrets := list $values.kafka.secret }}
{{- range $name, $one := $readers }}
  {{- $port := get (dict "sink-postgres" 9104 "sink-parquet" 9105 "sink-mqtt" 9106 "alarms" 9107) $name }}
  {{- $login := $one.kafkaSecret | default $values.kafka.secret }}
  {{- if and $login (not $values.kafka.secret) }}
    {{- fail (printf "%s has a kafkaSecret, but the gateway uses its built-in core; also set kafka.secret" $name) }}
  {{- end }}
  {{- $settings := dict "metrics_listen" (print "0.0.0.0:" $port) }}
  {{- with $login }}{{ $_ := set $settings "client_properties" (printf "/secrets/%s/client.properties" .) }}{{ end }}
  {{- with $one.dsn }}{{ $_ := set $settings "dsn" . }}{{ end }}
  {{- with $one.passwordSecret }}{{ $_ := set $settings "dsn_password_file" (printf "/secrets/%s/password" .) }}{{ end }}
  {{- range $key, $value := $one.settings }}{{ $_ := set $settings $key $value }}{{ end }}
  {{- range $key, $place := dict "dsn" "sinks.postgres.passwordSecret" "broker" "sinks.mqtt.secret, and set broker_password_file" }}
    {{- if regexMatch "://[^/@]*:[^@?]+@|(^|[ ?&])password *=" (get $settings $key | toString) }}
      {{- fail (printf "the %s has a password, which everyone who may read the Deployment would see; move it to %s" $key $place) }}
    {{- end }}
  {{- end }}
  {{- $own := list $login $one.passwordSecret $one.secret | compact | uniq }}
  {{- $ports := dict (print "metrics-" ($name | trimPrefix "sink-" | replace "postgres" "sql")) $port }}
  {{- $_ := set $all $name (dict "resources" $one.resources "ports" $ports "settings" $settings "secrets" $own) }}
  {{- $secrets = concat $secrets $own }}
{{- end }}
{{- set $all "admin" (set $values.admin "secrets" ($secrets | compact | uniq)) | toJson -}}
{{- end }}

{{/* The options of `tidegate server setup`, as JSON. */}}
{{- define "tidegate.setup" -}}
{{- $lines := list }}
{{- range $name, $one := include "tidegate.containers" . | fromJson }}
  {{- range $key, $value := $one.settings }}
    {{- if not (kindIs "invalid" $value) }}
      {{- $lines = append $lines (printf "%s.%s=%s" $name $key (kindIs "string" $value | ternary $value (toJson $value))) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $ports := include "tidegate.ports" . | fromJson }}
{{- $options := dict
  "HOST" (required "host is missing; give the name at which sites connect, such as --set host=gw.example.com" .Values.host)
  "SITE_PORT" $ports.sites "READER_PORT" $ports.readers "OPERATOR_PORT" $ports.operators
  "BACKUPS" "/backups" "CA_VOLUME" "/var/lib/tidegate-ca" "RULES" "/rules/alarms.toml" "SET" (join "\n" $lines)
}}
{{- with .Values.kafka.secret }}{{ $_ := set $options "CLIENT_PROPERTIES" (printf "/secrets/%s/client.properties" .) }}{{ end }}
{{- with include "tidegate.furtherRange" . }}{{ $_ := set $options "BRIDGE_PORTS" . }}{{ end }}
{{- toJson $options -}}
{{- end }}

{{/* A variable's value. Kubernetes expands $(NAME) in it, and reduces $$ to $. */}}
{{- define "tidegate.literal" -}}
{{- toString . | replace "$" "$$" | quote -}}
{{- end }}

{{/* A Secret's own name may be too long for a volume, or have dots. */}}
{{- define "tidegate.secretVolume" -}}
secret-{{ sha256sum . | trunc 12 }}
{{- end }}

{{/* Takes a list of two maps, and gives the first with the changes of the second, as JSON. A null removes its key. */}}
{{- define "tidegate.overlay" -}}
{{- $changes := last . | default dict }}
{{- $result := mergeOverwrite (deepCopy (first .)) (deepCopy $changes) }}
{{- range $key, $value := $changes }}
  {{- if kindIs "invalid" $value }}{{ $_ := unset $result $key }}{{ end }}
{{- end }}
{{- toJson $result -}}
{{- end }}
