"""The settings of partition logs, under the name that docs/embedding.md gives to programs.

They are defined in ``cursus.settings.logs``, because the inspector needs them too.
"""

from cursus.settings.logs import LogSettings as LogSettings
