{{- range $volume, $claim := .Values.persistence }}
{{- if not $claim.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "tidegate.name" $ }}-{{ $volume }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "tidegate.labels" $ }}
  annotations:
    helm.sh/resource-policy: keep
    {{- if eq $volume "gateway" }}
    tidegate/kafka-ports-default: {{ include "tidegate.kafkaPortsDefault" $ }}
    {{- end }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $claim.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ quote $claim.size }}}
{{- end }}
{{- end }}
