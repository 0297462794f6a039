"""Worker extensions that store the events which arrive in a broker's messages."""
