"""The files of a log directory as the storage engine writes them: logs, journal and manifest."""
