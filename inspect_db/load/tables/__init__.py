"""One loader for each group of tables."""
