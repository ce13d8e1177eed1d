"""The view functions of our pages, by subject. :mod:`inspect_db.datasette.routes` has their URLs.

A view reads the parameters of the request (``page``), gets a JSON document from
:mod:`inspect_db.pages`, and renders it with a template.

A database that was built from only a part of a log directory lacks some tables.
``read_if_available`` returns ``None`` if a query reads one of them.
"""
