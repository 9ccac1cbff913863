# Three servers with JetStream. Give this file to Helm after ../helm-values.yaml. See
# docs/operating/containers.md.
config:
  cluster:
    enabled: true
    replicas: 3
  jetstream:
    enabled: true
    fileStore:
      pvc:
        # For each server. A stream with three replicas takes its size on each.
        size: 10Gi

podTemplate:
  # One server on each node, if there are enough nodes. In production, use `DoNotSchedule`.
  topologySpreadConstraints:
    kubernetes.io/hostname:
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
