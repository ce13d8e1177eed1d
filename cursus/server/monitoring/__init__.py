"""The HTTP ports of a broker: ``/live``, ``/ready`` and the metrics for Prometheus.

Start with ``health`` and ``metrics``. ``http`` serves both.
"""
