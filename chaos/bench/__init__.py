"""The bench measures throughput, latency, failover and memory of real nodes on this machine.

Tasks go through the client, and effects are counted in a file outside of the system. Every figure is a median of
its rounds, or a percentile of single events.
"""
