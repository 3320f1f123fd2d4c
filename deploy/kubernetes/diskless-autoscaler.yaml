# Sizes the containers of diskless.yaml by their backlog, down to zero (docs/operate/monitoring.md#scale-to-zero).
# It needs KEDA (https://keda.sh), which asks PostgreSQL itself. Remove `replicas` from the Deployment.
#
# KEDA gets a user who can read only the view. Create it after `oncekeeper database migrate`:
#   CREATE ROLE keda LOGIN PASSWORD '...';
#   GRANT USAGE ON SCHEMA oncekeeper TO keda;
#   GRANT SELECT ON oncekeeper.queue_backlog TO keda;
#
#   kubectl create secret generic shop-backlog --from-literal=url='postgresql://keda:...@HOST/shop'
#   kubectl apply -f diskless-autoscaler.yaml
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shop-tasks
spec:
  scaleTargetRef: {name: shop-tasks}
  minReplicaCount: 0
  maxReplicaCount: 10 # each needs its connections
  pollingInterval: 10 # how often KEDA asks while no container runs
  cooldownPeriod: 300 # for how long the query must give 0 before the last container stops
  # There is no `fallback`: while the database is away, the number of containers stays as it is.
  triggers:
    - type: postgresql
      metadata:
        # Two minutes before a schedule or a delayed task is due, one container starts. Allow more if yours start slowly.
        # For containers with --queues, add: WHERE queue IN ('mail', 'video') OR queue IS NULL
        query: >-
          SELECT greatest(sum(backlog), max((next_due < now() + interval '2 minutes')::int))::bigint
          FROM oncekeeper.queue_backlog
        targetQueryValue: "5" # tasks for each container: its threads, or more if tasks are short or may wait
      authenticationRef: {name: shop-backlog}
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: shop-backlog
spec:
  secretTargetRef:
    - {parameter: connection, name: shop-backlog, key: url}
