"""Bring a copy of an older database to the current schema, through one chain of scripts.

``NNN.sql`` moves the data of the schema before it into tables that have the names and columns of
schema NNN. It need not care about types, keys, indexes or views, nor delete anything: after the
last script, ``chain`` takes all that from the current schema. So a script does not change when
later ones are added. Start with ``chain``.

To add a schema, change ``schema/``, add a script here, and store databases of the last release in
``tests/stored``. The number of the last script is the version of the schema. A script:

- lists in its header the tables, views and columns that its schema ``adds`` and ``removes``
  (see ``names``), which tells ours from those of a user;
- inserts into ``_unrecorded`` what the older schema did not store
  (see :mod:`inspect_db.schema.unrecorded`);
- drops ``_group_totals`` if ``load/totals.sql`` and ``load/stalls.sql`` must run again.
"""

from importlib import resources
from typing import Final

#: The number of each script, in ascending order. No release has written the schemas 1 and 3.
SCRIPTS: Final = sorted(
    int(item.name.removesuffix(".sql"))
    for item in resources.files(__name__).iterdir()
    if item.name.endswith(".sql")
)
#: ``pragma user_version``: the version of the whole schema.
SCHEMA_VERSION: Final = SCRIPTS[-1]
#: The schema versions of all releases.
READABLE_VERSIONS: Final = (2, *SCRIPTS)
