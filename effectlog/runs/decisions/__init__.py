"""Record people's decisions on approvals and on effects in doubt."""
