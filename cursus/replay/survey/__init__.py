"""Find out from the manifest and the file names what a log directory holds.

Start with ``survey``.
"""

from cursus.compatibility import forward

# This package was a module, in which the name ``survey`` was the function.
from cursus.replay.survey.survey import survey as survey

forward(__name__)
