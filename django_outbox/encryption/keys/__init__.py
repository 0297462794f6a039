"""Keyrings: how they are loaded, verified, checked and reported."""
