apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tidegate.name" . }}-rules
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "tidegate.labels" . }}
data:
  alarms.toml: {{ .Values.alarms.rules | default "" | quote }}
