"""Seeded campaigns: each has a quick sample as a test, and a long run as a target of make.

Start with ``parts``, the table of what these targets run.
"""

import logging

# Without a handler, Python would print the engine's warning for each of thousands of starts.
logging.getLogger("cursus").addHandler(logging.NullHandler())
