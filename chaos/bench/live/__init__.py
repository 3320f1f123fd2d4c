"""Live traffic: programs submit one task at a time, as web applications do, while the tasks run."""
