"""Copy a log directory from one point in time, whether a broker runs on it or not.

``sources`` gets a cut (``cursus.storage.cut``), from the broker through ``channel`` or from the
locked directory. ``copying`` copies its files, and ``aside`` gives the finished copy its name.
"""
