"""Encode and decode the messages of the network protocol Wire v2.

The client and the server both use this package. :mod:`cursus.wire.connection` converts received
bytes into events, and messages into bytes. :mod:`cursus.wire.tls` encrypts a connection. The other
modules contain the codecs.
"""
