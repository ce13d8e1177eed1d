"""Text for people: escaping, quoting, wrapping, lists of names, and the line of progress."""
