"""Which groups have most left to read? SQLAlchemy Core over a database.

python docs/examples/unread.py DATABASE
"""

import sys

from sqlalchemy import func, select

from inspect_db import models
from inspect_db.values import from_name


def furthest_behind(path: str, limit: int = 5) -> list[tuple[str, int]]:
    """Groups and their unread records over all partitions, most first."""
    offsets = models.tables["consumer_lag"]
    total = func.sum(offsets.c.unread).label("total")
    question = (
        select(offsets.c.group_name, total)
        .where(offsets.c.place == "in_log")
        .group_by(offsets.c.group_name)
        .order_by(total.desc(), offsets.c.group_name)
        .limit(limit)
    )
    with models.engine(path).connect() as connection:
        return [(from_name(name), int(records)) for name, records in connection.execute(question)]


if __name__ == "__main__":
    for group, records in furthest_behind(sys.argv[1]):
        print(f"{records:>10,}  {group}")
