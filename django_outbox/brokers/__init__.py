"""One package for each broker, and one for Debezium. Only these packages import a broker's library."""
