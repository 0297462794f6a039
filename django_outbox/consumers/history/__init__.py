"""Record and read the history that the admin's charts show. See docs/decisions/admin.md."""
