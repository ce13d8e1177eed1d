"""Tell the pages which records do not match their checksums, from the table ``findings``."""

import json
from collections import Counter

from cursus.replay.changed_records import RECORD_CHANGED
from inspect_db.db.record_reader import SqlConnection


class RecordChanges:
    """The changed records of a database.

    ``counts`` has their number by topic and partition, and ``by_file`` by the ID of their segment.
    """

    def __init__(self, connection: SqlConnection) -> None:
        self.counts: dict[str, Counter[int]] = {}
        self.by_file: Counter[int] = Counter()
        self._named: set[tuple[int, int]] = set()
        self._unnamed_after: dict[int, int] = {}
        sql = "select file_id, position, detail from findings where code = ?"
        for file_id, position, text in connection.execute(sql, (RECORD_CHANGED,)):
            detail = json.loads(text)
            counts = self.counts.setdefault(detail["topic"], Counter())
            counts[detail["partition"]] += detail.get("repeated", 1)
            self.by_file[file_id] += detail.get("repeated", 1)
            self._named.add((file_id, position))
            if "repeated" in detail:  # it stands for all further changed records of its file
                self._unnamed_after[file_id] = position

    def label(self, file_id: int, position: int) -> str:
        """Return the label of a record. It is empty if no change is known."""
        if (file_id, position) in self._named:
            return "corrupt"
        return "may be corrupt" if position > self._unnamed_after.get(file_id, position) else ""
