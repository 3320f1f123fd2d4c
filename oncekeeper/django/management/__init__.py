"""Django's command `oncekeeper`."""
