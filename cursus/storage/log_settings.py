"""The settings of partition logs, under the names that programs import.

They are defined in ``cursus.settings.logs``, because the inspector needs them too.
"""

from cursus.settings.logs import COMPACT as COMPACT
from cursus.settings.logs import DELETE as DELETE
from cursus.settings.logs import LogSettings as LogSettings
from cursus.settings.logs import cleanup_policy as cleanup_policy
from cursus.settings.logs import topic_settings as topic_settings
from cursus.settings.table import dirty_ratio as dirty_ratio
