"""Run the inspector's incident analysis on a directory, and assert that it is consistent.

The tests that damage directories at random use it to show that no input crashes the analysis.
"""

import json
from collections.abc import Sequence
from pathlib import Path

from inspect_db import sources
from inspect_db.check.assessment import Assessment
from inspect_db.failure import Failure
from inspect_db.incident import verdict


def assess_and_render(
    log_dir: Path, as_of: int, fill_from: Sequence[str] = ()
) -> Assessment | None:
    """Render the verdict as text and as JSON, and return its assessment.

    Return ``None`` if ``log_dir`` is not recognised as a log directory.

    A bug in the assessment raises its warning, as in every test.
    """
    try:
        with sources.open_source(str(log_dir)) as source:
            source.require_whole_directory()
    except Failure:
        return None
    result = verdict.check_and_assess(source, as_of=as_of, fill_from=fill_from)
    found = result.assessment
    assert found is not None
    assert list(verdict.format_page(result, everything=True))
    assert json.dumps(verdict.verdict_json(result))
    assert all(row.records is None or row.records >= 0 for row in found.impact), found.impact
    # Nothing changes during a test, so everything can be counted.
    assert not [step for step in found.way_out if "cannot be counted" in step.text]
    if result.verdict in {"refuses", "starts_with_damage"}:
        assert found.incidents
        assert found.way_out
    return found
