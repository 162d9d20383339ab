# Three members in pods, without TLS: docs/kubernetes.md has the commands.
# In-cluster clients reach them at http://rusd.NAMESPACE.svc:2379.
apiVersion: v1
kind: Service
metadata:
  name: rusd
  labels: {app.kubernetes.io/name: rusd}
spec:
  selector: {app.kubernetes.io/name: rusd}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Headless Service that gives each member a DNS name: rusd-0.rusd-members, and so on.
apiVersion: v1
kind: Service
metadata:
  name: rusd-members
  labels: {app.kubernetes.io/name: rusd}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # members are ready only after they have found each other
  selector: {app.kubernetes.io/name: rusd}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rusd
  labels: {app.kubernetes.io/name: rusd}
spec:
  maxUnavailable: 1  # the other two are a quorum
  selector:
    matchLabels: {app.kubernetes.io/name: rusd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rusd
  labels: {app.kubernetes.io/name: rusd}
spec:
  serviceName: rusd-members
  replicas: 3  # a new pod is not a member yet: docs/kubernetes.md says how to add one
  podManagementPolicy: Parallel  # the first member is ready only when all three have started
  minReadySeconds: 10  # lets clients reconnect before a rolling update stops the next member
  selector:
    matchLabels: {app.kubernetes.io/name: rusd}
  template:
    metadata:
      labels: {app.kubernetes.io/name: rusd}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false  # a Service named etcd would set variables that look like flags
      # Leader transfer takes up to a second. In-flight requests then get up to ten.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 900  # as in cluster/Dockerfile
        runAsGroup: 900
        fsGroup: 900
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: rusd}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: rusd}
      containers:
        - name: rusd
          image: rusd:local  # build your own: docker build -f cluster/Dockerfile -t rusd:local .
          args:
            - --name=$(NAME)
            - --data-dir=/var/lib/rusd/data  # the volume's root may have a lost+found
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(NAME).rusd-members.$(NAMESPACE).svc:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --initial-advertise-peer-urls=http://$(NAME).rusd-members.$(NAMESPACE).svc:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --initial-cluster-token=rusd.$(NAMESPACE)
            - --initial-cluster-state=new  # "existing" once all three have been ready
            - "--initial-cluster=\
              rusd-0=http://rusd-0.rusd-members.$(NAMESPACE).svc:2380,\
              rusd-1=http://rusd-1.rusd-members.$(NAMESPACE).svc:2380,\
              rusd-2=http://rusd-2.rusd-members.$(NAMESPACE).svc:2380"
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # The metrics port responds before a leader is elected, so a member that waits for its
          # peers is live but not ready, and is not restarted.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 15
            failureThreshold: 8
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          # Memory: 100 MB, and 430 MB for each million keys. There is no CPU limit, because a
          # throttled member sends its heartbeats late.
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rusd}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi  # four times the quota (--quota-backend-bytes, 2 GiB), plus the WAL
