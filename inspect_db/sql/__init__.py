"""Ask a database: named queries, SQL, their parameters and the notes on their answers."""
