"""Build a new log directory from damaged or older storage, and leave the old one alone.

A private broker starts on an empty directory and receives the salvaged records as from any client.
So no old file is copied or converted. The new directory gets its name only when it is complete.

Start with ``run``, which calls the other modules in order.

Source: docs/spec/runbook.md, "Clean bootstrap", steps 6 to 8.
"""
