from support.operator_site import site  # noqa: F401
from support.rides import history, logs  # noqa: F401
