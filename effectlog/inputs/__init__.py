"""One reader for each kind of text that people type or save, shared by commands, variables and the page.

A reader takes the spellings that its message names and raises ConfigurationError with the cause for the rest.
None of them guesses.
"""
