"""Reads what operators type and words what they see, for the command line, the web page and the doctor."""
