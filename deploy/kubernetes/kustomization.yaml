# kubectl apply -k . (docs/operate/services.md)
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# For remote workers, remove the # from the lines that end with "workers". For KEDA, also from those with "autoscaler".
resources:
  - oncekeeper.yaml
  # - workers.yaml # workers
  # - autoscaler.yaml # autoscaler

images:
  - name: letters # your application, built FROM oncekeeper
    newName: registry.example/letters
    newTag: "1"

# Made by `oncekeeper cluster files`. If one of these files changes, the pods restart one after the other.
secretGenerator:
  - name: oncekeeper
    files:
      - cluster/cluster.json
      - cluster/node.toml
      - cluster/secret
      - cluster/ca.pem # but not ca.key
      - cluster/oncekeeper-0.pem
      - cluster/oncekeeper-0.key
      - cluster/oncekeeper-1.pem
      - cluster/oncekeeper-1.key
      - cluster/oncekeeper-2.pem
      - cluster/oncekeeper-2.key
      # - cluster/kafka.properties, if you named one
  # - {name: oncekeeper-worker, envs: [cluster/worker.env]} # workers
  # - {name: oncekeeper-metrics, envs: [cluster/metrics.env], options: {disableNameSuffixHash: true}} # autoscaler
