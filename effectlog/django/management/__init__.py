"""Holds the app's commands, at the path where Django looks for them."""
