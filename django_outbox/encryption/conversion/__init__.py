"""Take a column that is in use from plaintext to ciphertext and back, without losing a value.

docs/howto/encrypt-a-column.md describes the phases.

A column's phase is a setting and not an option of its field, because a setting is rolled back with the
code and needs no migration. A plaintext value gets no tag, because old code would show the tag as part
of the value.
"""
