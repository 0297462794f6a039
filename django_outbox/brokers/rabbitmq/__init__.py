"""RabbitMQ support: connections, publishing, consuming, retries, dead letters and topology."""
