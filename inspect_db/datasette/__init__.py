"""The Datasette plugin, which shows a database in the browser.

Datasette finds the plugin through the entry point ``datasette`` of this package. The plugin works
with Datasette 0.65 and 1.0. It changes only the pages of our databases, which are the databases
that were built with ``inspect-db build``.

Start with ``hooks``, the functions that Datasette calls. ``routes`` maps each URL to one of the
``views``, which chooses the document (:mod:`inspect_db.pages`) and the template, and draws the
``charts``. ``middleware`` and ``permissions`` check requests, and ``server`` runs Datasette for
``inspect-db serve``.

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
