"""Commands beside a large, busy broker. ``campaign`` and ``live_copy`` are the two parts."""
