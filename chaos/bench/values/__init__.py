"""The group ``values`` of the bench: what rules for each value (``per``) cost, beside tasks without such rules."""
