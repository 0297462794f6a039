"""One package for each broker. Only these packages import a broker's library."""
