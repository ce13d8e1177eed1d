"""The files beside the logs: the manifest, the transaction journal, checkpoints and event indexes.

Each module defines one format. Start with ``manifest``, then read ``journal``.
"""
