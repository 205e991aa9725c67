"""The tools behind the command line and the web page. The core never needs them."""
