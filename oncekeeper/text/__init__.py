"""Reads what people type or save, and cuts long texts that are shown to them."""
