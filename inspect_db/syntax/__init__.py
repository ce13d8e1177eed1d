"""Read the text of an SQL statement, without a database.

``lexer`` splits it into tokens, ``expressions`` finds its operands and comparisons, and
``structure`` its selects, tables and aliases.
"""
