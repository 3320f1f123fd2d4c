# Containers with nothing but PostgreSQL (docs/operate/production.md). It needs none of the other files here.
# diskless-autoscaler.yaml scales them to zero, and diskless-metrics.yaml lets Prometheus find them.
#   kubectl create secret generic shop-database --from-literal=url="$DATABASE_URL"
#   kubectl apply -f diskless.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-tasks
spec:
  replicas: 2
  selector:
    matchLabels: {app: shop-tasks}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app: shop-tasks}
    spec:
      terminationGracePeriodSeconds: 310 # a little more than --drain
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: tasks
          image: registry.example/shop:1 # your application, with oncekeeper[postgres]
          command: [oncekeeper, run, "shop.tasks:app", --drain, "300", --health, "8080"]
          ports:
            - {name: health, containerPort: 8080} # probes and /metrics
          env:
            - name: ONCEKEEPER_CLUSTER
              valueFrom: {secretKeyRef: {name: shop-database, key: url}}
          # An update goes on only when the new pod takes tasks.
          readinessProbe:
            httpGet: {path: "/v1/health?ready=1", port: 8080}
          # This one also passes while the database is down.
          livenessProbe:
            httpGet: {path: /v1/health, port: 8080}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
