"""Find and re-encrypt the personal data that the outbox stores."""
