"""Dead letters: where they are stored, and how operators list, requeue and discard them."""
