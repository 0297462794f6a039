"""What happens when a new version of another library lacks a private name that this package uses."""
