"""Remote workers: how they scale, how quickly they start, and what they cost the nodes."""
