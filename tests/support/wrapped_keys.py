"""Fixtures that start a key management service, and the command that wraps keys with it."""

from __future__ import annotations

import os
from contextlib import ExitStack
from functools import cache
from io import StringIO

import pytest
from django.core.management import call_command

from tests.support import kms as servers

WRAPPED_KEYS = f"{servers.KMS}.WrappedKeys"


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patched:
        # No client may read the configuration of the person who runs the tests.
        for name in list(os.environ):
            if name.startswith(("AWS_", "VAULT_", "AZURE_", "GOOGLE_")):
                patched.delenv(name)
        patched.setenv("AWS_CONFIG_FILE", os.devnull)
        patched.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        patched.setenv("AWS_EC2_METADATA_DISABLED", "true")
        yield cache(
            lambda name: stack.enter_context(getattr(servers, name)(tmp_path_factory.mktemp(name)))
        )


@pytest.fixture
def service(request, start):
    return start(getattr(request, "param", "vault"))


def keys(*arguments):
    out = StringIO()
    call_command("outbox_keys", *arguments, stdout=out, stderr=StringIO())
    return out.getvalue()
