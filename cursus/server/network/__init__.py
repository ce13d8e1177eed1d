"""Accept client connections, and turn their bytes into requests.

Start with ``connection``, which handles one client. ``socket_server`` opens the port.
"""
