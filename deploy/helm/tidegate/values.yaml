# See docs/install/kubernetes.md. Each value that ends in "secret" is the name of a Secret in the release's namespace.

# Required: the DNS name or IP address at which sites reach the Service. Commas separate further names.
host: ""
# Required: the image tidegate-server in your registry, with its tag or digest.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []
# The backup runs at 02:00 in this time zone.
timeZone: UTC
# How many bridges run in the container bridge. Each can use one core, and needs a port of the Service.
bridges: 1

service:
  # LoadBalancer, NodePort, or ClusterIP for a TCP proxy of your own.
  type: LoadBalancer
  # The ports at `host`. The default of `sites` is 8883. With NodePort, they are the node ports, and that default is 30883.
  # To publish the Kafka ports too, name them, such as {readers: 9097, operators: 9092}. 0 closes one.
  # `bridges` is the port of the second bridge, and later ones take the next ports. Its default is 8885, or 30885.
  ports: {}
  # A site keeps the port with which it joined. If you change ports.sites, list the earlier port here.
  formerSitePorts: []
  # The default is Local for a LoadBalancer, so that the bridge sees the sites' addresses, and Cluster for a NodePort.
  externalTrafficPolicy: ""
  loadBalancerSourceRanges: []
  annotations: {}

kafka:
  # To use your Kafka instead of the built-in core: a Secret with client.properties and the files that it refers to.
  secret: ""

# `settings` are those of docs/reference/configuration.md. Write a list as one text with commas.
admin:
  resources: {requests: {cpu: 50m, memory: 128Mi}}
core:
  settings: {}
  resources: {requests: {cpu: 100m, memory: 256Mi}}
bridge:
  settings: {}
  resources: {requests: {cpu: 100m, memory: 128Mi}}

# A sink runs if it has a dsn or a setting. The files of its `secret` are in /secrets/SECRET/.
# `kafkaSecret` gives a sink or the alarm service another login than that of kafka.secret.
sinks:
  postgres:
    dsn: ""
    # A Secret with the key `password`.
    passwordSecret: ""
    settings: {}
    secret: ""
    kafkaSecret: ""
    resources: {requests: {cpu: 50m, memory: 128Mi}}
  parquet:
    settings: {}
    secret: ""
    kafkaSecret: ""
    resources: {requests: {cpu: 50m, memory: 256Mi}}
  mqtt:
    settings: {}
    secret: ""
    kafkaSecret: ""
    resources: {requests: {cpu: 50m, memory: 128Mi}}

alarms:
  # The text of an alarms.toml, such as from `--set-file alarms.rules=alarms.toml`.
  rules: ""
  # A Secret whose key `url` has the destination. Spaces separate several.
  notifySecret: ""
  settings: {}
  kafkaSecret: ""
  resources: {requests: {cpu: 50m, memory: 128Mi}}

# `helm uninstall` keeps these claims. An empty storageClass is the cluster's default.
persistence:
  gateway: {size: 20Gi, storageClass: "", existingClaim: ""}
  ca: {size: 1Gi, storageClass: "", existingClaim: ""}
  backups: {size: 50Gi, storageClass: "", existingClaim: ""}

podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
# An existing service account. The pod gets no token for Kubernetes' API in any case.
serviceAccountName: ""
# Further variables for every container, in the form of a container's `env`.
extraEnv: []
# Changes to the pod's security context. A null removes a default. The defaults are runAsNonRoot, 1883 as runAsUser,
# runAsGroup and fsGroup, fsGroupChangePolicy OnRootMismatch, and the seccompProfile RuntimeDefault.
podSecurityContext: {}
# The same for every container. The defaults are readOnlyRootFilesystem, no privilege escalation, and no capabilities.
securityContext: {}
