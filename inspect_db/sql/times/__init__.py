"""Make every comparison of times in a user's SQL right, or refuse it.

Times are stored as text, and SQL compares text letter by letter. So ``…:53Z`` sorts behind
``…:53.000000000Z``, a space before the ``T``, and a number before all of them, without an error.
:mod:`inspect_db.syntax.structure` finds the comparisons of a statement.

``forms``
    says in which form an operand has its times
``comparisons``
    has the rule: it converts literals and parameters, and refuses what would still be wrong
"""
