"""A broker process under mixed load for a long time. See :mod:`campaigns.soak.campaign`."""
