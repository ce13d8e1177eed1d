"""Plan what a broker changes at startup, from the results of the checks.

Start with ``planner``.
"""
