"""Read all findings together: what happened, what it costs, and the way out.

The startup check judges each file. This layer only reads its result, and changes nothing in it. It
reads files again only if records may be lost. docs/recovery-contract.md has the rules of evidence.

::

    result     the three answers, as values
    causes     what happened: one rule for each kind of finding
    history    the records of the commits in the journal
    losses     what one partition has lost
    impact     the figures for partitions, groups and aggregates
    rereading  the offsets that groups will have after a recovery
    places     the folder for new files
    way_out    the commands
    replacement  a whole copy in the place of the directory
    offers     what the named copies have, and the way out does not take
    machine    the permissions and the free space, which are no facts about the files
    conflicts  the conflict copies of sync tools
    assess     chooses the route, and joins the answers
    text       the answers for people
"""
