"""The Datasette plugin, which shows a database in the browser.

Datasette finds the plugin through the entry point ``datasette`` of this package. The plugin works
with Datasette 0.65 and 1.0. It changes only the pages of our databases, which are the databases
that were built with ``inspect-db build``.

==================  =========================================================================
:mod:`hooks`        define the functions that Datasette calls
:mod:`databases`    find our databases, and restrict their connections
:mod:`connections`  open our databases, and limit the cost of a request
:mod:`requests`     check requests before Datasette processes them
:mod:`permissions`  check that the user may view what a page or query has read
:mod:`releases`     handle differences between releases of Datasette
:mod:`metadata`     describe tables, columns and named queries
:mod:`cells`        render the values in tables, with links and units
:mod:`addresses`    create the URLs of our pages, for names that can contain arbitrary bytes
:mod:`csv_files`    make the CSV files of our databases safe for spreadsheets
:mod:`pages`        choose the document (:mod:`inspect_db.pages`) and template for each URL
:mod:`answers`      read a request for a page, and create the response
:mod:`show`         format numbers, times, sizes and payloads
:mod:`markup`       create the tables and bars of our pages
:mod:`drawing`      draw the offsets of a partition as SVG
:mod:`chart`        draw the committed offsets of a group over time as SVG
==================  =========================================================================

The pages can show the content of records only if the metadata of Datasette contains the path of the
log directory. The path can be set for all databases, or for one database::

    {"plugins": {"cursus-storage": {"evidence": "/srv/evidence"}}}
"""

import sys

try:
    from inspect_db.datasette.hooks import *  # noqa: F403  # Datasette looks for hooks here
except (ImportError, AttributeError) as error:
    # A plugin that cannot be imported would stop Datasette for all databases.
    if not isinstance(error, ModuleNotFoundError) or error.name != "datasette":
        sys.stderr.write(
            f"cursus-storage: the plugin does not know this release of Datasette ({error}); "
            "databases are shown without it\n"
        )
