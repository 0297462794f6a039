import json

import pytest

from django_outbox.event_types.schemas import CompiledSchema, Violation

SECRET = "rare-secret-value"


def test_a_valid_payload_breaks_nothing():
    assert CompiledSchema({"type": "object"}).violations({"a": 1}) == []


@pytest.mark.parametrize(
    ("schema", "payload", "expected"),
    [
        ({"type": "string"}, 1, Violation("", "type")),
        ({"properties": {"a": {"type": "integer"}}}, {"a": SECRET}, Violation("/a", "type")),
        ({"properties": {"a/b": {"const": 1}}}, {"a/b": SECRET}, Violation("/a~1b", "const")),
        (
            {"properties": {"l": {"items": {"properties": {"n": {"enum": [1]}}}}}},
            {"l": [{"n": 1}, {"n": SECRET}]},
            Violation("/l/1/n", "enum"),
        ),
        ({"additionalProperties": {"type": "integer"}}, {SECRET: "x"}, Violation("/*", "type")),
        ({"properties": {"m": {"format": "email"}}}, {"m": SECRET}, Violation("/m", "format")),
        ({"additionalProperties": False}, {SECRET: 1}, Violation("", "additionalProperties")),
    ],
)
def test_a_violation_names_path_and_keyword_and_never_a_value(schema, payload, expected):
    found = CompiledSchema(schema).violations(payload)
    assert found == [expected]
    assert SECRET not in f"{found!r} {found[0]}"


@pytest.mark.parametrize(
    "schema", [{"type": "strin"}, {"$ref": "https://elsewhere.example/x"}, {"pattern": "("}]
)
def test_a_faulty_schema_is_refused_when_it_is_compiled(schema):
    with pytest.raises(ValueError, match=r"not a valid JSON Schema|cannot be resolved"):
        CompiledSchema(schema)


@pytest.mark.parametrize(
    ("schema", "words"),
    [
        ({"properties": {"a": {"type": "String"}}}, ["properties/a/type", '"String"', '"string"']),
        ({"type": ["null", "int"]}, ['"int" is not', '"integer"']),
        ({"required": True}, ["required", "true", "array"]),
        ({"minLength": -1}, ["minLength", "-1", "minimum"]),
        ({"pattern": "("}, ['"("', "regex"]),
    ],
)
def test_the_error_about_a_faulty_schema_says_what_was_found_and_what_is_allowed(schema, words):
    with pytest.raises(ValueError, match="not a valid JSON Schema") as refused:
        CompiledSchema(schema)
    assert [word for word in words if word not in str(refused.value)] == []


def test_a_missing_member_is_named():
    schema = {
        "required": ["id"],
        "properties": {"to": {"required": ["a/b"]}},
        "dependentRequired": {"to": ["from"]},
    }
    found = CompiledSchema(schema).violations({"to": {}})
    assert sorted(each.pointer for each in found) == ["/from", "/id", "/to/a~1b"]
    assert all(each.pointer in str(each) and "required" in str(each) for each in found)


def test_many_violations_are_cut_short():
    schema = {"items": {"type": "integer"}}
    assert len(CompiledSchema(schema).violations(["x"] * 1000)) == 5


@pytest.mark.parametrize("payload", [{"a": "\ud800"}, {"a": json.loads("[" * 500 + "]" * 500)}])
def test_what_the_validator_cannot_read_breaks_every_schema(payload):
    """It comes from other programs only; tried again, it would be the same."""
    schema = CompiledSchema({"properties": {"a": {"const": "x"}}})
    assert [str(found) for found in schema.violations(payload)] == [
        "(the whole payload) breaks 'Unicode or depth'"
    ]


@pytest.mark.parametrize(
    ("rule", "value", "named"),
    [
        ({"enum": ["EUR", "USD"]}, SECRET, '["EUR", "USD"]'),
        ({"const": "EUR"}, SECRET, '"EUR"'),
        ({"type": "integer"}, SECRET, '"integer"'),
        ({"maxLength": 3}, SECRET, "3"),
        ({"maxItems": 0}, [SECRET], "0"),
        ({"exclusiveMinimum": 7.5}, 1, "7.5"),
        ({"multipleOf": 25}, 1, "25"),
        ({"pattern": "^[0-9]+$"}, SECRET, "^[0-9]+$"),
        ({"format": "date"}, SECRET, '"date"'),
        ({"anyOf": [{"$ref": "#/$defs/currency"}, {"type": "null"}]}, SECRET, '["CHF"]'),
        ({"oneOf": [{"additionalProperties": {"const": 42}}, False]}, {SECRET: SECRET}, "42"),
        ({"propertyNames": {"pattern": "^[0-9]$"}}, {SECRET: 1}, "^[0-9]$"),
        ({"properties": {"total": {}}, "additionalProperties": False}, {SECRET: 1}, '["total"]'),
        ({"enum": list(range(10_000))}, SECRET, "[0, 1, 2"),
    ],
)
def test_a_violation_names_the_value_in_the_schema_and_none_of_the_payload(rule, value, named):
    schema = {"properties": {"a": rule}, "$defs": {"currency": {"enum": ["CHF"]}}}
    [violation] = CompiledSchema(schema).violations({"a": value})
    assert named in str(violation)
    assert SECRET not in str(violation)
    assert len(str(violation)) < 300
