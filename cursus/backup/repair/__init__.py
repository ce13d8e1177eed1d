"""Put the original records of damaged logs back, for ``cursus repair``.

Start with ``run``. It gets the copies from ``sources``, and the plan from
``cursus.evidence.repair``. ``install`` archives and replaces the logs, and ``report`` words the
result.
"""
