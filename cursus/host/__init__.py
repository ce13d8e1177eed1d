"""Operating-system helpers for the commands that write files or give advice about them.

``access`` checks the permissions of the broker's account, ``room`` the free disk space, and
``mounts`` whether a path survives a restart. ``attributes`` sets the owner, mode and time of
copies, and ``birth`` reads when a file was created. ``threads`` and ``processes`` start the workers
of all commands, and ``systemd`` shows the state of a service.
"""
