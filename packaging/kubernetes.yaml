# Three instances that agree on their backends. Once, before it:
#   kubectl create secret generic lb --from-literal=cluster="$(openssl rand -hex 32)"
# Its backends are the pods of a Service called app, whose port is called http.

apiVersion: v1
kind: ConfigMap
metadata:
  name: lb
data:
  lb.toml: |
    [node]
    watch = true  # A changed ConfigMap is taken up within a minute or two.

    [admin]
    probe_address = "0.0.0.0:9902"

    [cluster]
    listen = "${POD_IP}:9901"  # By which others find a fourth replica; one of IPv6 in brackets.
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
kind: Role  # In each namespace whose Services are backends.
metadata:
  name: lb
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: lb
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: lb}
subjects:
  - {kind: ServiceAccount, name: lb, namespace: default}  # Where you apply this.
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: lb
spec:
  serviceName: lb-cluster
  replicas: 3
  podManagementPolicy: Parallel  # The first start waits for all of them.
  selector:
    matchLabels: {app: lb}
  template:
    metadata:
      labels: {app: lb}
    spec:
      terminationGracePeriodSeconds: 60  # Above node.shutdown_delay and node.drain_timeout.
      serviceAccountName: lb
      securityContext: {runAsUser: 900, fsGroup: 900}
      containers:
        - name: lb
          image: accord-lb  # The release's, by the name under which your registry has it.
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
  maxUnavailable: 1  # However many there are: two voters at once may be the quorum.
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
---
apiVersion: v1
kind: Service
metadata:
  name: lb-cluster
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # They are ready once they have found each other.
  selector: {app: lb}
  ports:
    - {name: cluster, port: 9901}
