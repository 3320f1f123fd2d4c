"""Scenarios with faults on real nodes, and the code that plays them.

These faults differ from real ones:

- Toxiproxy works on TCP connections, and only on Raft's links. It can delay messages, but cannot duplicate or
  reorder packets. The simulator duplicates messages.
- SIGKILL is not a power cut, which also loses unsynced writes. tests/support/powerloss.py and the simulator test
  that.
- Faults of wall clocks and of fsync need a C compiler (``chaos/harness/shim.c``), and are skipped without one.
  Monotonic clocks are not changed.
- ``disk-full`` limits the size of files (RLIMIT_FSIZE), so writes fail with EFBIG instead of ENOSPC.
- In ``node-replaced`` the node keeps its name. tests/cluster/test_members.py and the simulator test changes of
  members.
"""
