{{- $service := .Values.service }}
{{- $ports := include "tidegate.ports" . | fromJson }}
{{- $kafkaPorts := include "tidegate.kafkaPortsDefault" . }}
{{- range $name := list "readers" "operators" }}
  {{- $given := dig $name nil ($service.ports | default dict) }}
  {{- $isOpen := kindIs "invalid" $given | ternary (eq $kafkaPorts "open") (not (empty $given)) }}
  {{- if or $.Values.kafka.secret (not $isOpen) }}{{ $_ := unset $ports $name }}{{ end }}
{{- end }}
{{- range $service.formerSitePorts }}{{ $_ := set $ports (print "sites-" .) (float64 .) }}{{ end }}
{{- range $index, $port := include "tidegate.furtherPorts" . | fromJsonArray }}
  {{- $_ := set $ports (print "bridge-" (add $index 2)) $port }}
{{- end }}
{{- if ne (len $ports) (values $ports | uniq | len) }}
  {{- fail (printf "service.ports and service.formerSitePorts use a port twice: %s" (toJson $ports)) }}
{{- end }}
{{- with lookup "v1" "Service" .Release.Namespace (include "tidegate.name" .) }}
  {{- range .spec.ports }}
    {{- $isKept := or (eq (int .port) (int $ports.sites)) (hasKey $ports (print "sites-" .port)) }}
    {{- if and (eq .name "sites") (not $isKept) }}
      {{- fail (printf "sites that have joined connect to port %v; add it to service.formerSitePorts, or run `helm uninstall` first if no site has joined" .port) }}
    {{- end }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tidegate.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "tidegate.labels" . }}
  annotations: {{ merge (dict "tidegate/kafka-ports-default" $kafkaPorts) ($service.annotations | default dict) | toJson }}
spec:
  type: {{ $service.type }}
  selector: {{ include "tidegate.labels" . }}
  # A pod is not ready while any of its containers fails. A broken sink must not disconnect the sites.
  publishNotReadyAddresses: true
  {{- if ne $service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy | default (eq $service.type "NodePort" | ternary "Cluster" "Local") }}
  {{- end }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  ports:
    {{- range $name, $port := $ports }}
    - name: {{ $name }}
      port: {{ $port }}
      targetPort: {{ hasPrefix "sites-" $name | ternary "sites" $name }}
      {{- if eq $service.type "NodePort" }}
      nodePort: {{ $port }}
      {{- end }}
    {{- end }}
