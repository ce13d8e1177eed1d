"""The state that spans partitions: consumer groups and transactions.

Start with ``group_offsets`` for durable registrations and commits, ``group_membership`` for members
and rebalances, and ``transaction_coordinator`` for the requests of a transaction.
"""

from cursus import compatibility

# Programs that embed the engine import the arguments of the transaction coordinator from here.
compatibility.forward(__name__)
