"""Support for other packages that read a model's fields: factories, GraphQL, audits and caches.

No module here imports such a package unless the project uses it. docs/howto/other-packages.md
describes the result for each package.
"""
