"""Guards that keep Django's queries, forms and saves from misusing an encrypted field."""
