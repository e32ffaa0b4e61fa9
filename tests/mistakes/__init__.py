"""What the tests reach of the main path, and which random mistakes they notice there."""
