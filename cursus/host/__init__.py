"""The rules about the machine that every command shares when it writes or advises on files.

``access`` says what the broker's account can do, ``room`` whether something fits, and ``mounts``
whether a place outlasts a restart. ``attributes`` gives copies their owner, mode and time, and
``birth`` says when a file was created. ``threads`` and ``processes`` start the workers of all
commands.
"""
