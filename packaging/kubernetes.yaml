# A cluster of three instances that share their backends. Before applying it, run once:
#   kubectl create secret generic lb --from-literal=cluster="$(openssl rand -hex 32)"
# The backends are the pods of the Service "app", on its port named "http".

apiVersion: v1
kind: ConfigMap
metadata:
  name: lb
data:
  lb.toml: |
    [instance]
    watch = true  # A changed ConfigMap is applied within a minute or two.
    workers = 2  # The default is one for each core of the node, which would exceed the memory request.

    [admin]
    probe_address = "0.0.0.0:9902"

    [cluster]
    address = "${POD_IP}:9901"  # The address at which peers reach a fourth replica. Put an IPv6 address in brackets.
    members = { lb-0 = "lb-0.lb-cluster:9901", lb-1 = "lb-1.lb-cluster:9901", lb-2 = "lb-2.lb-cluster:9901" }
    secret = "${LB_CLUSTER_SECRET}"

    [listener.web]
    address = ":8080"
    upstream = "app"

    [upstream.app]
    backends = ["kubernetes://${POD_NAMESPACE:-default}/app:http"]
    health = { path = "/healthz" }
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: lb
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role  # Needed in each namespace whose Services are backends.
metadata:
  name: lb
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [""]  # Optional: lets an address use a Service's port number, as in app:80.
    resources: [services]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: lb
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: lb}
subjects:
  - {kind: ServiceAccount, name: lb, namespace: default}  # The namespace in which you apply this file.
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: lb
spec:
  serviceName: lb-cluster
  replicas: 3
  podManagementPolicy: Parallel  # Bootstrapping the cluster needs all pods.
  selector:
    matchLabels: {app: lb}
  template:
    metadata:
      labels: {app: lb}
    spec:
      terminationGracePeriodSeconds: 60  # Must exceed instance.shutdown_delay plus instance.drain_timeout.
      serviceAccountName: lb
      securityContext: {runAsUser: 900, fsGroup: 900}
      topologySpreadConstraints:  # A node or zone with two of the three voters takes the quorum with it.
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor  # Pods share a node if too few nodes accept them.
          labelSelector:
            matchLabels: {app: lb}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: lb}
      containers:
        - name: lb
          image: accord-lb  # Replace with the name of the release image in your registry.
          resources:
            # The memory covers two workers, a controller with full histories, and the default cache.
            requests: {cpu: 250m, memory: 384Mi}
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: LB_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: lb, key: cluster}
          ports:
            - {name: web, containerPort: 8080}
            - {name: cluster, containerPort: 9901}
            - {name: probe, containerPort: 9902}
          startupProbe:
            httpGet: {path: /livez, port: probe}
            failureThreshold: 30
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: probe}
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: probe}
            periodSeconds: 2
            failureThreshold: 1
          volumeMounts:
            - {name: config, mountPath: /etc/lb}
            - {name: state, mountPath: /var/lib/lb}
      volumes:
        - name: config
          configMap: {name: lb}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: lb
spec:
  maxUnavailable: 1  # At any replica count, losing two voters may lose the quorum.
  selector:
    matchLabels: {app: lb}
---
apiVersion: v1
kind: Service
metadata:
  name: lb
spec:
  selector: {app: lb}
  ports:
    - {name: web, port: 80, targetPort: web}
    # For a TLS listener on ":8443" with http3 = true and http3_port = 443, add both of these:
    # - {name: https, port: 443, targetPort: 8443}
    # - {name: http3, port: 443, targetPort: 8443, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata:
  name: lb-cluster
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # Pods become ready only after they have found each other.
  selector: {app: lb}
  ports:
    - {name: cluster, port: 9901}
