"""Build a new log directory from damaged or older storage, and leave the old one alone.

A private broker starts on an empty folder and receives the salvage as from any client. So no old
file is copied or converted. The folder gets its name only when it is whole.

::

    route        the names beside the new directory, and the steps that put it into service
    request      what was asked for, and whether an earlier run answered the same request
    workshop     the unfinished folder, and how its parts get their names
    private      the private broker, seen from outside
    checks       steps 7 and 8 of the runbook, which ``bootstrap-check`` also runs
    guesses      settings for topics whose definition is lost
    restoring    restore, check, restart
    sealing      the checksum list, the validation, and counting what is there
    missing      what the new directory lacks
    result       the saved report
    screen       the report as text
    run          all of this in order

This module imports nothing, because every verdict loads ``route``.

Source: docs/spec/runbook.md, "Clean bootstrap", steps 6 to 8.
"""
