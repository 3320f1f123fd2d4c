"""What a node does if its data are a copy: of itself, or of the whole cluster."""
