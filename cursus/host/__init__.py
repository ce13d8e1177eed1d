"""What Cursus needs of the operating system, apart from the files of a log directory.

``system`` hides what differs on macOS and Windows, and notices a fork. ``access`` checks the
permissions of the broker's account, ``room`` the free disk space, and ``mounts`` whether a path
survives a restart. ``attributes`` sets the owner, mode and time of copies, ``birth`` reads when a
file was created, ``user_files`` reads the files that users name, and ``private_files`` creates
those that we derive. ``tasks``, ``threads`` and ``pool`` start work in the background, and
``systemd`` shows the state of a service.
"""
