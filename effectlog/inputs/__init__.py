"""Parses user input for the CLI, environment variables and the web page.

Each parser accepts the formats that its error message lists. For any other input, the parser raises
ConfigurationError with the cause instead of guessing.
"""
