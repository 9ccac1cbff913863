# Three servers in one cluster. Replace the image and the password.
# See docs/operating/containers.md#a-plain-statefulset.

# A Secret, because the file contains the password of the routes.
apiVersion: v1
kind: Secret
metadata:
  name: trunkline
stringData:
  trunkline.conf: |
    server_name: $POD_NAME
    port: 4222
    http_port: 8222
    lame_duck_duration: "60s"
    cluster {
      name: main
      port: 6222
      # Clients use the Service, and need no addresses of pods.
      no_advertise: true
      authorization { user: route, password: "REPLACE-ME" }
      routes: [
        "nats://route:REPLACE-ME@trunkline-0.trunkline-routes:6222"
        "nats://route:REPLACE-ME@trunkline-1.trunkline-routes:6222"
        "nats://route:REPLACE-ME@trunkline-2.trunkline-routes:6222"
      ]
    }
---
# Gives each pod a name in DNS, also before the pod is ready.
apiVersion: v1
kind: Service
metadata:
  name: trunkline-routes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: trunkline }
  ports:
    - { name: routes, port: 6222 }
---
# For clients: nats://trunkline:4222
apiVersion: v1
kind: Service
metadata:
  name: trunkline
spec:
  selector: { app: trunkline }
  ports:
    - { name: clients, port: 4222 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: trunkline
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: trunkline }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: trunkline
spec:
  serviceName: trunkline-routes
  replicas: 3
  podManagementPolicy: Parallel
  # A new server has this time for its links before an update stops the next one.
  minReadySeconds: 10
  selector:
    matchLabels: { app: trunkline }
  template:
    metadata:
      labels: { app: trunkline }
    spec:
      # More than `lame_duck_duration`.
      terminationGracePeriodSeconds: 90
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: trunkline }
      containers:
        - name: trunkline
          image: registry.example.com/trunkline:REPLACE-WITH-A-TAG
          args: ["-c", "/etc/trunkline/trunkline.conf"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          ports:
            - { name: clients, containerPort: 4222 }
            - { name: routes, containerPort: 6222 }
            - { name: monitor, containerPort: 8222 }
          # The limits decide the number of shards. Raise the requests to what your load needs.
          resources:
            requests: { cpu: 250m, memory: 256Mi }
            limits: { cpu: "2", memory: 1Gi }
          # Only the startup probe waits for streams and replicas. A restart fixes neither a full disk
          # nor a missing majority, so the other two must pass then.
          startupProbe:
            httpGet: { port: monitor, path: /healthz }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 450
          readinessProbe:
            httpGet: { port: monitor, path: "/healthz?js-server-only=true" }
            periodSeconds: 5
          livenessProbe:
            httpGet: { port: monitor, path: "/healthz?js-enabled-only=true" }
            periodSeconds: 10
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec:
                command: ["trunkline", "--signal", "ldm=1"]
          securityContext:
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          # Without `subPath`, so that the kubelet updates the file.
          volumeMounts:
            - { name: config, mountPath: /etc/trunkline, readOnly: true }
      volumes:
        - name: config
          secret: { secretName: trunkline }
