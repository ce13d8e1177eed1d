"""What a command handler works with: the request, its session, authentication and limits.

Start with ``request``, then read ``services``, which holds the state that all connections share.
"""
