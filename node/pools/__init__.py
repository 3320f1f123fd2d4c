"""The node's side of the workers: starts their processes, hands them tasks, and reads what their journals prove."""
