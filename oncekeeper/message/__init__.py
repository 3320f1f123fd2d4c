"""The task message, the times in it, and the numbers of the formats in which things are stored."""
