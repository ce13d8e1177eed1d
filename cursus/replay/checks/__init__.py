"""Check the content of each kind of file, and recover the state that it holds."""
