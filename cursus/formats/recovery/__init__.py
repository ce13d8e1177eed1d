"""To do: say what this package does."""
