"""Keyrings: how they are loaded, verified, checked and reported, and the persons' keys that they wrap."""
