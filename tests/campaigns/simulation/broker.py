"""Simulate the whole broker with network clients, injected faults and restarts.

``campaign.py`` and ``test_broker.py`` call :func:`simulate_broker` for each seed.

Besides the invariants of ``ledger`` and ``run``, these must hold:

*owner*     in each generation, a partition has one owner, and only this member can commit for it
*session*   a silent member is removed after its session has ended, and not earlier
*free*      when all clients have left, the broker holds no stream and no memory for them
"""

from unittest.mock import patch

from campaigns.simulation.clients import Clients
from campaigns.simulation.host import SimulatedHost
from campaigns.simulation.network_clients import NetworkClients
from campaigns.simulation.run import Report, Simulation
from cursus.broker.coordinator import group_offsets
from cursus.broker.storage import Storage


class BrokerSimulation(Simulation):
    """The simulation of the storage, with the server between it and its clients."""

    requests, longest = 300, 0.12  # thirty clients ask for much in that time

    def _clients(self, host: SimulatedHost, storage: Storage) -> Clients:
        report = self.report
        clients = NetworkClients(
            host, storage, self.ledger, self.rng, report.counts, report.history
        )
        # With more partitions, each gets fewer commits, and their races become rare.
        clients.grows_groups = report.seed % 2 == 1
        return clients


def simulate_broker(seed: int) -> Report:
    """Run one seed."""
    # A real broker needs 50 groups before its internal topic grows and the keys move.
    with patch.object(group_offsets, "count_internal_partitions", lambda count: max(4, count + 1)):
        return BrokerSimulation(seed).run()
