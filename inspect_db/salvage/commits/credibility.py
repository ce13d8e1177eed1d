"""Decide how far the journal can be believed about one part of a commit that a log lacks.

A frame has a transactional ID, an epoch and the name of a topic, and all three can be used again.
So a part is *proven* only if these questions have a positive answer:

1. Is this commit in the history of the logs? A journal can also continue with commits that were
   abandoned, when the directory went back to a backup.
2. Is it from the present life of the topic? It is if the topic's logs or checkpoints have this
   commit or an earlier one. ``cursus.replay.checks.topic_lives`` says when the journal proves it.
3. Is retention ruled out?

A part that fails one of them is *doubtful*, unless the files explain it.
"""

from typing import Literal, NamedTuple

Credibility = Literal["proven", "doubtful", "earlier_life", "abandoned"]


class Clues(NamedTuple):
    """What the files show about one missing part."""

    #: Does any log or checkpoint have something of its commit?
    has_trace: bool
    fits_a_gap: bool
    #: Did its commit also write to a partition of this topic that has lost nothing?
    has_intact_sibling: bool
    may_have_expired: bool
    #: Do the topic's own files prove that the commit is from its present life?
    is_in_life_by_files: bool
    #: Does that follow at least if the journal's last frame is the last that was written?
    is_in_life_by_journal: bool
    was_truncated: bool
    #: Do the topic's files prove any commit of its present life?
    has_life_any_commit: bool
    #: Do the logs have commits that were written after the journal's last frame?
    is_journal_behind: bool
    #: Was the commit finished before the journal can have left the history of the logs?
    precedes_branch: bool
    #: Does the journal have the last commit that the logs have of this transactional ID?
    knows_last_commit_of_id: bool


def weigh_clues(clues: Clues) -> Credibility:
    """Decide whether a log has lost the part, may have lost it, or has never had it."""
    # Without a proof of its life, a part counts only if damage can have taken that proof.
    has_had_no_commit_since_truncation = clues.was_truncated and not clues.has_life_any_commit
    if not clues.is_in_life_by_journal and (
        not clues.fits_a_gap or clues.has_intact_sibling or has_had_no_commit_since_truncation
    ):
        return "earlier_life"
    # The logs have continued without this commit, and the journal without theirs.
    if clues.is_journal_behind and not (clues.has_trace or clues.fits_a_gap):
        return "abandoned"
    continues_logs = not clues.is_journal_behind and (
        clues.fits_a_gap or clues.knows_last_commit_of_id
    )
    is_in_history = clues.has_trace or clues.precedes_branch or continues_logs
    # A journal from before a truncation looks like the latest one, until an ID is used again.
    is_in_life = clues.is_in_life_by_files or (
        clues.is_in_life_by_journal and not clues.was_truncated
    )
    return "proven" if is_in_history and is_in_life and not clues.may_have_expired else "doubtful"
