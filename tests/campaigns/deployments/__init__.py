"""Deploy the workers of the guide as real processes. ``campaign`` has the invariants."""
