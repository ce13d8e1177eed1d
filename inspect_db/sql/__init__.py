"""Query a database: named queries, SQL, their parameters and the notes on their results.

Start with ``session``, through which every front end runs a query. ``catalogue`` loads the named
queries. The package ``notes`` says why a result may be incomplete or misleading.
"""
