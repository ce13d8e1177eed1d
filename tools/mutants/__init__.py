"""Measure how many wrong comparisons and conditions the fast tests catch: ``make mutants``.

``draw`` chooses the mutants, ``runner`` runs tests on one, and ``__main__`` prints the score.
"""
