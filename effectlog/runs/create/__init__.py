"""Create runs from task calls and events."""
