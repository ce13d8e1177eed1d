"""Write the results of an investigation as Markdown, and check such a report again.

``questions`` reads the statements, and ``evidence`` hashes the input and builds the ``database``.
``run`` writes or checks a report, which ``markdown`` formats and parses. The JSON reports of
``cursus-storage`` are something else: see ``inspect_db.sources.reports``.

docs/checkable-reports.md describes the rules for users.
"""
