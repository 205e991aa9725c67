"""Implements a task body's sleeps, signal waits and awaited runs, and parks the run for them."""
