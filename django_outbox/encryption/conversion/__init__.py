"""Take a column that is in use from plaintext to ciphertext and back, without losing a value.

docs/howto/encrypt-a-column.md describes the phases.
"""
