"""The rules that ``migrate`` applies to every migration of this package's apps.

A ``pre_migrate`` receiver adds them to the plan, so a migration does not have to ask for them. This
package imports only Django, because the encryption app also uses it when it is installed alone.
"""

from __future__ import annotations

from typing import Final

#: The labels of the apps whose migrations follow the rules.
APPS: Final = ("django_outbox", "django_outbox_encryption", "django_outbox_webhooks")
