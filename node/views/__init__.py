"""Answers to questions about tasks and the cluster, without HTTP. A view changes nothing."""
