"""Follow the verdict's advice twice on one store, and check what a bank's application sees.

Start with ``trial``, which runs one seed. ``campaign`` runs many::

    cd tests && python -m campaigns.incidents.bank.campaign --first 0 --count 300

``application`` runs the bank and keeps its ``ledger``. ``damage`` injects the faults, ``frames``
tells what they have left intact, and ``truth`` concludes what is lost and what the files show of
that. ``invariants`` and ``file_invariants`` compare the results with this truth.

Two of three seeds reuse their transactional IDs. Each incident damages the logs, the journal or the
snapshots, and the steps run with or without a backup. Afterwards, all this must hold:

* A partly delivered transaction is named if the files show it (``Truth.shows_loss``). Any other one
  that has lost records needs an ``unknown`` entry, in the verdict, both reports and SQL.
* A ``certain`` entry has really lost records, and the surviving offsets of each entry are correct.
* No intact record of a proven commit is dropped, and the journal's copies are delivered or saved.
* If the journal has a commit that a log has lost, the strict verdict fails, its figures allow that
  loss, and the commit is named or restored, even if a broker has reused the offsets.
* A salvage or recovery that is called complete has every record.
* No record is delivered twice or out of order, and none of an aborted or open transaction.
* The steps write ``incomplete-transactions.ndjson``, whose records and offsets match the ledger.
* Each aggregate has the same state with and without its snapshot, also after reused versions.
* The worker skips no order. The verdict announces repeated orders, and older values in the table.

For zeroed sectors and reused IDs, a whole run may list at most twice as many transactions as are
really incomplete. ``exemptions.InBank`` has the exceptions. For example, a seed ends early if a
restart reuses offsets. ``--keep FOLDER`` keeps the damaged directories and their verdicts.

The seeds from 100,000 run ``history_trial`` instead. It adds the new ``lives`` of a topic, and the
faults of ``history_damage``. No record of an earlier life or of another history may be delivered or
listed as lost, and the strict verdict must pass after a new life without damage.
"""
