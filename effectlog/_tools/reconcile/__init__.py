"""Resolve doubts in bulk by comparing the journal with a provider's CSV export."""
