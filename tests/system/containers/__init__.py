"""The route of deploy/README.md, in the layouts that its hosts give a broker."""
