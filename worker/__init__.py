"""The process that runs handlers, with its protocol, its reaper, and a work journal that survives kill -9.

These things that a handler may do harm no other task:

- It sets context variables, or the precision of ``decimal``. Each task starts with the values from the
  application's import.
- It raises SystemExit or KeyboardInterrupt. Only this task fails.
- It calls ``sys.exit()`` in an asyncio subtask, or stops the event loop. The loop continues, and the code that
  awaits the subtask gets the SystemExit.
- It calls ``os.fork``. The child ends when the handler does, or at the first ``await`` that has to wait.
- It relies on Flask's ``app_context().push()`` at import. Each task and check gets a new application context, and
  so its own ``db.session``.
- It uses an event loop that was created at import. Async handlers run on that loop, and other handlers may call its
  ``run_until_complete``. ``asyncio.get_event_loop()`` works in every handler.
"""
