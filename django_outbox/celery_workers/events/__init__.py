"""Worker extensions for the events that are carried in the messages of a broker."""
