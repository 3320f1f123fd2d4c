# Remote workers (docs/operate/remote-workers.md). kustomization.yaml says how to turn them on.
# One address for all nodes that are ready. Their certificates must have its name: `oncekeeper cluster files --service`.
apiVersion: v1
kind: Service
metadata:
  name: oncekeeper-api
spec:
  selector: {app: oncekeeper}
  ports:
    - {name: https, port: 8001, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: oncekeeper-worker
spec:
  # There is no `replicas`, because each `kubectl apply` would undo what the autoscaler or `kubectl scale` has set.
  selector:
    matchLabels: {app: oncekeeper-worker}
  # A worker has no port, and so no probe. A new one that ends within this time, because of a wrong token or an
  # application that cannot be imported, stops the update. The old workers then go on.
  minReadySeconds: 30
  strategy:
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}
  template:
    metadata:
      labels: {app: oncekeeper-worker}
    spec:
      # A minute more than --drain. After this time the worker is killed before it can report its tasks.
      terminationGracePeriodSeconds: 3660
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: letters
          # Without --cpu-workers, a worker would start a process for each core of its machine.
          args: [oncekeeper, worker, "letters:app", --threads, "8", --cpu-workers, "1", --drain, "3600"]
          env:
            - name: ONCEKEEPER_CLUSTER
              value: https://oncekeeper-api:8001
            - name: ONCEKEEPER_TOKEN
              valueFrom: {secretKeyRef: {name: oncekeeper-worker, key: ONCEKEEPER_TOKEN}}
            - name: ONCEKEEPER_CA
              valueFrom: {secretKeyRef: {name: oncekeeper-worker, key: ONCEKEEPER_CA}}
          # There is no limit for the processor: a worker that is held back loses its lease.
          # Above the limit for memory the kernel kills the whole worker, and its tasks are in doubt.
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 3Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp} # for the work journals
      volumes:
        - name: tmp
          emptyDir: {}
