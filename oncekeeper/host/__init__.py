"""What the operating system gives us: processes, forks, locks, clocks and libraries."""
