"""One run of the five steps of the startup check. ``startup`` decides which runs are needed."""
