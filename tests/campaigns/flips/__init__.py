"""Change bytes in the logs of a real broker, and check the verdict and what consumers receive.

``store`` fills a store and keeps its ledger, and ``campaign`` damages a copy of it for each seed::

    cd tests && python -m campaigns.flips.campaign --first 0 --count 1200
"""
