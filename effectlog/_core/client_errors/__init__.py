"""Reads in a client library's error whether the request was sent, and what its status was.

``effectlog.clients.failures`` is its public face.
"""
