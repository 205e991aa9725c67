"""Health checks of the store, workers and runs, for the command line and the web page."""
