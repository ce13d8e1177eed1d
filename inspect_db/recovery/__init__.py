"""Build a new log directory from damaged or older storage, and leave the old one alone.

A *salvage* decides which records can be trusted. One of two paths then writes them:

* A *rebuild* (``rebuild_path``) copies storage in the current formats, and every offset stays.
* A *translation* (``translation_path``) sends any other storage to a private broker, as a client
  would. No old file is copied or converted, and the records get new offsets.

Start with ``run``, which is the frame around both. The new directory gets its name only when it is
complete.

Source: docs/spec/runbook.md, "Clean bootstrap", steps 6 to 8.
"""
