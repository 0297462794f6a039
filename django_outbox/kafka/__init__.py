"""All that knows Kafka: publishing, receiving, dead letters, topics."""
