"""Query a database: named queries, SQL, their parameters and the notes on their results.

Start with ``session``, through which every front end runs a query. ``catalogue`` loads the named
queries. ``limit_notes`` lists the checks that run after a named query, and ``single_query_notes``
has the notes that only particular queries get.
"""
