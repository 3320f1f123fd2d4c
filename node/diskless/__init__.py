"""A node in a container without a disk, which needs only PostgreSQL."""
