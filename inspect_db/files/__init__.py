"""List and decode the files of a log directory."""
