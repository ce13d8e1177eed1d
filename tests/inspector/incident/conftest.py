from support.rides import history, logs  # noqa: F401
