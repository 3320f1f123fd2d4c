"""The messages and data structures that the parts of the coordinator share."""
