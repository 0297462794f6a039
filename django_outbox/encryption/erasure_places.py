"""The documented import path of the interface for stores of personal data."""

from django_outbox.encryption.erasure.places import Erasure, Person, Place

__all__ = ["Erasure", "Person", "Place"]
