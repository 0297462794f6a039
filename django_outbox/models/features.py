"""What the models require of a database."""

#: Django creates no tables on a database without these features. That applies to MongoDB, where
#: the app django_outbox.mongodb creates the collections instead.
DATABASE_FEATURES = ("supports_expression_defaults",)
