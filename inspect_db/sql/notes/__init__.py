"""Write the *notes*: the sentences that say why a correct result may still mislead.

Suppose that compaction has removed the early commits of the group ``billing``. The query
``offset_history`` still succeeds, so its result gets the note "earlier revisions of group "billing"
are no longer on disk". Such a note comes about in four steps:

1. A front end has run a query, and then calls every *check* in a list. That is
   ``query_checks.CHECKS`` for a named query, and ``causes.STATEMENT_CHECKS`` for a user's SQL.
2. Each check looks for one cause. It first decides whether that cause can affect the query: by the
   query's name, or by the tables that its SQL reads.
3. It then asks the database whether the cause is present. It keeps to the topics, groups and times
   that were asked about (:mod:`inspect_db.sql.scope`), so that no note is about something else.
4. It returns its sentences, or usually none. The command prints them on stderr, a Python program
   finds them in ``Answer.notes``, and a page shows them with the rows.

A note is a ``str``. The subclasses in ``table_limits``, such as ``IncompleteNote``, tell a front
end how much it matters. The modules know these causes:

``table_limits``
    Compaction, retention, a truncation or a restore has removed rows. Start here.
``gaps``
    Files are damaged or unreadable.
``causes``
    The build had only a part of the files. This module also words the notes on ``gaps``.
``record_times``
    A filter by time drops the records that have no time.
``single_queries``
    Something affects only one named query, or a few.
``payloads``
    The build has omitted records, or JSON has escaped the text that a statement looks for.

A note that is a by-product of other work stays with that work, as in :mod:`inspect_db.sql.search`.
"""
