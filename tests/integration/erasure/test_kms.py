"""The keyring ``subjects`` is wrapped by a KMS."""

import pytest

from django_outbox.encryption import erase
from django_outbox.encryption.models import SubjectKey
from tests.integration.encryption.conftest import entry
from tests.integration.erasure.conftest import patient, run, subject
from tests.integration.erasure.models import Patient
from tests.support.wrapped_keys import WRAPPED_KEYS, keys, service, start

__all__ = ["service", "start"]


@pytest.mark.thorough
@pytest.mark.parametrize("service", ["aws"], indirect=True)
def test_persons_keys_are_wrapped_rotated_and_erased(clinic, rings, service, tmp_path):
    path = tmp_path / "subjects"

    def restart():
        wrapped = {"BACKEND": WRAPPED_KEYS, "PATH": path}
        rings(
            KMS={"default": {**service.options(service.port), "TIMEOUT": 30}},
            KEYRINGS={"default": entry("a"), "index": entry("i1"), "subjects": wrapped},
        )

    def generate(kid):
        return keys("generate", "--ring", "subjects", "--kid", kid, "--wrap", service.create())

    restart()
    path.write_text(first := generate("s1"))
    ada, bob = patient(), patient("Bob")
    erase(subject(ada))
    second = generate("s2")
    path.write_text(f"{second}\n{first.replace(':primary:', ':retired:')}")
    restart()
    run("outbox_reencrypt", "django_outbox_encryption")
    assert "s2" in SubjectKey.objects.get(subject=subject(bob)).wrapped_by.split()
    path.write_text(second)
    restart()
    assert ":kms." in second
    assert [repr(each.name) for each in Patient.objects.order_by("pk")] == ["<erased>", "'Bob'"]
