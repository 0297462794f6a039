"""Private names of other libraries, and what happens when a new version lacks one that this package uses.

It also adapts the loggers, commands, JSON and printed settings that the core and the encryption app share.
"""
