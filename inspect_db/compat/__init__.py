"""Keep the databases and the SQL of earlier releases working. See docs/upgrading.md.

- ``in_place.py`` adds the few columns that a database of schema 10 or 11 lacks.
- ``copies.py`` holds the temporary copies through which older databases are read.
- ``convert.py`` brings such a copy to the current schema, with one step for each older schema.
- ``unconverted.py`` fits a query to an older database that another program opens.
- ``advice.py`` replaces the advice that earlier releases stored.
- ``queries.sql`` has the deprecated named queries, and the deprecated columns of current ones.
- ``columns.sql`` fills deprecated columns. The deprecated views are in ``schema/``.
"""
