"""Run the startup check of a directory, or read its result from a database."""
