"""The rules that ``migrate`` applies to every migration of this package's apps.

A ``pre_migrate`` receiver adds them to the plan, so a migration does not have to ask for them. This
package imports only Django, because the encryption app also uses it when it is installed alone.

A base class for migrations could be forgotten, and could not stop a plan whose first step is in
another app. Code that uses ``MigrationExecutor`` directly sends no signal, and gets no rule. A loss
is allowed by an environment variable, because only one app can add options to ``migrate``, and a
setting would stay in place for the next rollback.
"""

from __future__ import annotations

from typing import Final

#: The labels of the apps whose migrations follow the rules.
APPS: Final = ("django_outbox", "django_outbox_encryption", "django_outbox_webhooks")
