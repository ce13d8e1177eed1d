"""The classes of the official client (``cursus-client``), as a thin layer over ``cursus.client``.

Programs import them from ``cursus`` (docs/coming-from-cursus-client.md). Start with ``connecting``,
which opens the connections of all classes and converts their errors.
"""
