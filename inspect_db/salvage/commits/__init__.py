"""Keep committed transactions whole after a log has lost offsets, or name those that are not.

A commit writes its records, with the sequences 1 to n, and then a marker into each of its
partitions. An abort writes nothing. So what one partition has lost often shows in the others, and
the journal keeps copies of the latest commits. This holds only for the formats of this release.

In this example, the ID t makes transfers, and the debits have lost the offsets 4 to 9::

    offset     0    1    2       3    4    5    6    7    8    9    10   11
    debits     t:0  t:0  marker  t:1  ·    ·    ·    ·    ·    ·    t:3  marker
    credits    t:0  marker  t:1  marker  t:2  marker  t:3  marker

The credits prove that t:1 was committed, so offset 3 is delivered. If the journal has t:1 to t:3,
their six missing records and markers fill the range. If not, t:3 is *certainly* incomplete, because
it begins with sequence 2. It is *possible* that t:1 and t:2 had records in the range, and *unknown*
whether a transaction wrote only to the debits.

=====================================================  ====================  ===========
Evidence                                               Outcome               Certainty
=====================================================  ====================  ===========
Records without a marker (``outcomes``)
  another partition or the journal proves the commit   delivered             see below
  nothing proves it, or something shows an abort       not delivered         possible
A part that only the journal has (``witness``, ``credibility``)
  the journal shares no record with the logs           ignored               unknown
  the journal has continued differently                ignored               unknown
  the part is from an earlier life of the topic        ignored
  nothing proves its life or its history               saved, not placed     possible
  all is proven, but not its place (``placement``)     saved, not placed     certain
  all is proven, and it fits a lost range              put back              whole
A transaction that the journal lacks (``incomplete``)
  a sequence is missing, or a marker has no record     the rest delivered    certain
  only its marker can be lost                          delivered             whole
  more can be lost after its last record               the rest delivered    possible
  it is in other partitions, at about the same time    the rest delivered    possible
  room for a transaction without any trace                                   unknown
=====================================================  ====================  ===========

A *history* is all that happened to a directory. A recovery or a return to a backup begins another,
in which the same IDs and epochs are used again. A *life* of a topic begins when it is created or
truncated.

Start with ``history``. It reads nothing unless ``suspects`` finds a log that has both a fault and
transactions. Then ``examination`` takes the steps: ``survey`` reads the ``runs`` of all
partitions, and makes the ``comparison`` with the journal. For each such log, ``lost_ranges`` says
where records are gone, and ``missing_parts`` what the journal has of them. Last, ``records_file``
writes the incomplete transactions for the application's team. If the journal turns out to be
another history's, the salvage begins again without it (``check.foreign_journal``).

Source: docs/spec/journal.md, section 3.1.
"""
