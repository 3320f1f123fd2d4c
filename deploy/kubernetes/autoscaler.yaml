# Sizes the workers by the backlog. It needs KEDA (https://keda.sh), which asks the nodes itself, and can scale to zero.
# A plain HorizontalPodAutoscaler would need Prometheus and an adapter, and reaches zero by default only from
# Kubernetes 1.37 on.
#
# KEDA's operator must trust the cluster's authority: mount cluster/ca.pem into its folder /custom/ca. The trigger's own
# parameter `ca` does not help, because KEDA uses it only together with a client certificate.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: oncekeeper-worker
spec:
  scaleTargetRef: {name: oncekeeper-worker}
  # 0 works, too. But an outbox (Django) needs a worker, so its last one would be started again after each cooldown.
  minReplicaCount: 1
  maxReplicaCount: 20
  pollingInterval: 10 # how often KEDA asks while there is no worker
  cooldownPeriod: 300 # for how long the backlog must be 0 before the last worker stops
  # There is no `fallback`: while the nodes cannot tell the backlog, the number of workers stays as it is.
  triggers:
    - type: metrics-api
      metadata:
        # KEDA runs in another namespace, so write yours in place of `default`.
        # If the workers have --queues, add the same names here: ?queues=mail,video
        url: https://oncekeeper-api.default.svc:8001/v1/backlog
        valueLocation: backlog
        targetValue: "8" # tasks for each worker: its --threads, or more if tasks are short or may wait
        authMode: bearer
      authenticationRef: {name: oncekeeper-metrics}
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: oncekeeper-metrics
spec:
  secretTargetRef:
    - {parameter: token, name: oncekeeper-metrics, key: ONCEKEEPER_TOKEN}
