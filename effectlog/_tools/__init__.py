"""Private. What the commands ``doctor``, ``reconcile`` and ``demo`` do. The core never needs them."""
