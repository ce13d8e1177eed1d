"""Every command beside a large, busy broker. See :mod:`campaigns.busy.campaign`."""
