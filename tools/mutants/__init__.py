"""Measure how many wrong conditions and deleted calls the fast tests catch: ``make mutants``.

``draw`` chooses the mutants, ``calls`` finds the calls to delete, ``runner`` runs tests on one
mutant, and ``__main__`` prints the score.
"""
