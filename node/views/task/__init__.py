"""One task: its state, its attempts, its result, and why it waits."""
