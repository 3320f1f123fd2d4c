"""Ready tasks go from the node that has read them to a node with a free slot (docs/internals/sharing.md)."""
