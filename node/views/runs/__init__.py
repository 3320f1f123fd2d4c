"""Views of workflow runs. They read the histories in the task log, and need no code of the application."""
