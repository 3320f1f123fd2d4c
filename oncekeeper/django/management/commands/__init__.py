"""Django finds its command `oncekeeper` here."""
