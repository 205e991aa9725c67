"""Lets tests send signals to every interpreter that finds this folder on its path."""

from support.platforms import accept_signals

accept_signals()
