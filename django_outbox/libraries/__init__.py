"""Private names of other libraries, and what happens when a new version lacks one that this package uses."""
