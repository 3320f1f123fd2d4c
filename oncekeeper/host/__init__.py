"""What the operating system gives us: processes, forks, locks and clocks."""
