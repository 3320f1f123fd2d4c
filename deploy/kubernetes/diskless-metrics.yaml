# A name under which Prometheus finds all pods of diskless.yaml (deploy/prometheus/containers.yml).
apiVersion: v1
kind: Service
metadata:
  name: shop-tasks
spec:
  clusterIP: None
  publishNotReadyAddresses: true # a pod is not ready while the database is away, and must report that
  selector: {app: shop-tasks}
  ports:
    - {name: health, port: 8080}
