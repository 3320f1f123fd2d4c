"""The process that runs handlers, with its protocol, its reaper, and a work journal that survives kill -9."""
