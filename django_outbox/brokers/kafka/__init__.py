"""Kafka support: publishing, consuming, dead letters and topic creation."""
