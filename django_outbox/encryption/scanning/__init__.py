"""Find and update the stored encrypted values of every database and tenant."""
