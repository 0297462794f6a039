"""Django's own apps, which would insist on numbers as ids."""

from django.contrib.admin.apps import AdminConfig
from django.contrib.auth.apps import AuthConfig
from django.contrib.contenttypes.apps import ContentTypesConfig

from example_project.mongodb import AUTO_FIELD


class Admin(AdminConfig):
    default_auto_field = AUTO_FIELD


class Auth(AuthConfig):
    default_auto_field = AUTO_FIELD


class ContentTypes(ContentTypesConfig):
    default_auto_field = AUTO_FIELD
