"""Draw the charts of our pages as SVG, from the documents of :mod:`inspect_db.pages`.

There is one module for each chart. Start with ``axes``, which has the scales, grid and labels
that the charts of committed offsets share.
"""
