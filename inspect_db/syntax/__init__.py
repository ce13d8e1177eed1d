"""Read the text of an SQL statement, without a database.

``lexer`` splits it into tokens, and ``structure`` finds its queries, tables and comparisons.
"""
