"""The request handlers of the web page."""
