"""Durable file operations, and the threads and queues that run them outside the event loop.

Start with ``durable``, through which every write goes. ``write_queue`` lets requests share an
fsync.
"""
