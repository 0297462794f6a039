"""What runs while Django starts, without importing the parts that a project does not use."""
