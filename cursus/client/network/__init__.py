"""Connections to a broker, and the requests and responses that travel on them.

Start with ``connection``. ``requests`` adds reconnection and retries, and ``responses`` parses the
results.
"""
