"""The pages on which a customer manages its own webhook endpoints."""
