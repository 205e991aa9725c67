"""Keeps the import paths and the stored names of earlier builds, wherever the code is today."""
