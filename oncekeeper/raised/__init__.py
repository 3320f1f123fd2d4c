"""What it means for a task that its handler has raised an error."""
