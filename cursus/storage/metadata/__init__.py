"""Write the manifest, the transaction journal, topic directories and event indexes.

Start with ``manifest_store`` for topics, and with ``journal_log`` for transactions.
"""
