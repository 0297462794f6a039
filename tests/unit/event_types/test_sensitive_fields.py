import json
from itertools import product

import pytest

from django_outbox.event_types.registry import SEALED_MEMBER
from django_outbox.event_types.schemas import CompiledSchema
from django_outbox.event_types.sensitive_fields import Mark, SensitiveFields

SEALED = {"$jwe": "a.b.c.d.e"}
PERSONAL = {"type": "string", "x-gdpr-sensitive": True}


def obj(**properties):
    return {"type": "object", "properties": properties}


def pointers(schema, payload, mark=Mark.SENSITIVE):
    return [member.pointer for member in SensitiveFields(schema).members(payload, mark)]


@pytest.mark.parametrize(
    ("schema", "payload", "expected"),
    [
        (obj(name=PERSONAL), {"name": "x", "other": 1}, ["/name"]),
        (obj(name=PERSONAL), {"other": 1}, []),
        (obj(name=PERSONAL), {"name": None}, ["/name"]),
        (obj(a=obj(b=obj(c=PERSONAL))), {"a": {"b": {"c": 1}}}, ["/a/b/c"]),
        (
            obj(lines={"type": "array", "items": obj(to=PERSONAL)}),
            {"lines": [{"to": "x"}, {}, {"to": "y"}]},
            ["/lines/0/to", "/lines/2/to"],
        ),
        (
            obj(pair={"prefixItems": [{"type": "string"}, PERSONAL], "items": PERSONAL}),
            {"pair": ["clear", "x", "y"]},
            ["/pair/1", "/pair/2"],
        ),
        (
            {"type": "object", "additionalProperties": PERSONAL, "properties": {"id": {}}},
            {"id": 1, "x": "a", "a/b": "c"},
            ["/x", "/a~1b"],
        ),
        ({"patternProperties": {"^p_": PERSONAL}}, {"p_x": 1, "q": 2}, ["/p_x"]),
        ({"anyOf": [obj(a=PERSONAL), obj(b=PERSONAL)]}, {"a": 1, "b": 2}, ["/a", "/b"]),
        (
            {**obj(c={"$ref": "#/$defs/C"}), "$defs": {"C": obj(mail=PERSONAL)}},
            {"c": {"mail": 1}},
            ["/c/mail"],
        ),
        (
            obj(box={"type": "object", "x-gdpr-sensitive": True, "properties": {"in": PERSONAL}}),
            {"box": {"in": 1}},
            ["/box"],
        ),
        (
            {"allOf": [obj(name=PERSONAL)], "unevaluatedProperties": False},
            {"name": "x"},
            ["/name"],
        ),
        (
            {**obj(a={"$dynamicRef": "#n"}), "$defs": {"N": {"$dynamicAnchor": "n", **PERSONAL}}},
            {"a": "x"},
            ["/a"],
        ),
        ({**obj(a={"$ref": "#/$defs/N%20m"}), "$defs": {"N m": PERSONAL}}, {"a": "x"}, ["/a"]),
        # As the validator reads them: Python has Arabic digits among \d, and no BOM among \s.
        ({"patternProperties": {r"^\D+$": PERSONAL}}, {"٣": "x"}, ["/٣"]),
        ({"patternProperties": {r"^\s$": PERSONAL}}, {"\ufeff": "x"}, ["/\ufeff"]),
        ({"patternProperties": {r"^\p{Lu}": PERSONAL}}, {"Ö": "x", "ö": "y"}, ["/Ö"]),
        ({"unevaluatedProperties": PERSONAL}, {"a": "x"}, ["/a"]),
        (obj(a={"unevaluatedItems": PERSONAL}), {"a": ["x"]}, ["/a/0"]),
        ({"oneOf": [obj(a=PERSONAL)]}, {"a": "x"}, ["/a"]),
        ({"if": obj(a=PERSONAL)}, {"a": "x"}, ["/a"]),
        ({"if": {}, "then": obj(a=PERSONAL)}, {"a": "x"}, ["/a"]),
        ({"if": {}, "else": obj(a=PERSONAL)}, {"a": "x"}, ["/a"]),
        ({"dependentSchemas": {"b": obj(a=PERSONAL)}}, {"a": "x"}, ["/a"]),
        # Members may have the names of keywords.
        (obj(default=obj(const=PERSONAL)), {"default": {"const": "x"}}, ["/default/const"]),
    ],
)
def test_annotated_fields_are_found_by_their_path(schema, payload, expected):
    assert pointers(schema, payload) == expected


def test_a_recursive_schema_is_walked_to_any_depth():
    schema = {
        "$defs": {
            "Node": obj(name=PERSONAL, below={"type": "array", "items": {"$ref": "#/$defs/Node"}})
        },
        "$ref": "#/$defs/Node",
    }
    payload = {"name": "a", "below": [{"below": [{"name": "c"}]}]}
    assert pointers(schema, payload) == ["/name", "/below/0/below/0/name"]


def test_new_payload_paths_do_not_grow_the_cache_of_a_recursive_schema():
    """Else somebody who sends ever other paths would fill the memory."""
    tree = {"$ref": "#"}
    fields = SensitiveFields(
        {**obj(left=tree, right=tree, name=PERSONAL), "additionalProperties": tree}
    )

    def kept():
        return len(fields._positions)

    pointers_of(fields, {step: {"name": "x"} for step in ("left", "right", "other")})
    before = kept()
    for path in product(["left", "right", "other"], repeat=6):
        payload = {"name": "x"}
        for step in path:
            payload = {step: payload}
        assert pointers_of(fields, payload) == ["/" + "/".join(reversed(path)) + "/name"]
    assert kept() == before


def pointers_of(fields, payload):
    return [member.pointer for member in fields.members(payload, Mark.SENSITIVE)]


def test_forbidden_fields_are_found_separately_from_personal_ones():
    schema = obj(password={"x-gdpr-forbidden": True}, name=PERSONAL)
    assert pointers(schema, {"password": 1, "name": 2}, Mark.FORBIDDEN) == ["/password"]


@pytest.mark.parametrize(
    ("schema", "reason"),
    [
        ({"x-gdpr-sensitive": True}, "whole payload"),
        (obj(a={"x-gdpr-sensitive": "yes"}), "'#/properties/a'.* true or false"),
        (obj(a={"x-gdpr-forbidden": 1}), "'#/properties/a'.* true or false"),
        ({"$defs": {"A": {"x-gdpr-sensitive": "true"}}}, r"'#/\$defs/A'.* true or false"),
        ({"not": obj(a=PERSONAL)}, "'#/not/properties/a'.*no effect"),
        (obj(a={"type": "array", "contains": PERSONAL}), "a/contains'.*no effect"),
        ({"propertyNames": PERSONAL}, "no effect"),
        ({"$defs": {"A": PERSONAL}}, "no effect"),
        (obj(a={"contentSchema": obj(b=PERSONAL)}), "no effect"),
        ({"properties": {"x-gdpr-sensitive": True, "a": {}}}, "no effect"),
        # The same object is marked in vain here, whatever it does there.
        (obj(a=PERSONAL, b={"contains": PERSONAL}), "'#/properties/b/contains'"),
        ({**obj(a={"type": "string"}), "allOf": [obj(a=PERSONAL)]}, " /a .*x-gdpr-sensitive"),
        (obj(a={"$ref": "https://elsewhere.example/schema"}), r"elsewhere\.example.*\$defs"),
        (obj(a={"$ref": "#/$defs/nothing"}), r"\$ref '#/\$defs/nothing'"),
        (obj(a={"$id": "https://example.com/a", **PERSONAL}), r"'#/properties/a'.*\$id"),
    ],
)
def test_an_annotation_that_cannot_be_applied_is_refused(schema, reason):
    with pytest.raises(ValueError, match=reason):
        SensitiveFields(schema)


@pytest.mark.parametrize(
    "keyword",
    [
        "x-gdpr-sensitve",
        "X-GDPR-Sensitive",
        "x_gdpr_sensitive",
        "x-gpdr-sensitive",
        "gdpr-sensitive",
        "x-gdpr-sensitive ",
        "x-gdpr-sensible",
        "x-gdpr-sensitive-data",
        "x-gdpr-forbiden",
    ],
)
@pytest.mark.parametrize("value", [True, "true", 1])
@pytest.mark.parametrize(
    "within",
    [
        lambda marked: obj(default=marked),
        lambda marked: {"$defs": {"A": marked}},
        lambda marked: {"allOf": [{"items": {"not": marked}}]},
    ],
)
def test_a_misspelt_annotation_is_refused_anywhere_in_the_schema(within, keyword, value):
    with pytest.raises(ValueError, match=f'{keyword!r} .* "x-gdpr-[sf]'):
        SensitiveFields(within({"type": "string", keyword: value}))


@pytest.mark.parametrize(
    "own",
    [
        {"x-order": 1, "x-sensitive": True, "x-pii": True, "x-gdpr-retention": True},
        {"x-gdpr-sensitivity": "high", "x-gdpr-sensitive-since": "2026"},
        {"x-gdpr-sensitive": False, "x-gdpr-sensitve": False},
        {"default": {"x-gdpr-sensitve": True}, "examples": [{"x-gdpr-sensitive": True}]},
        obj(**{"x-gdpr-sensitve": {"type": "boolean"}}),
    ],
)
def test_other_keywords_and_fields_named_like_an_annotation_are_not_annotations(own):
    assert not SensitiveFields(obj(a=own)).any(Mark.SENSITIVE)


def test_the_wire_schema_has_the_jwe_wrapper_in_place_of_personal_fields():
    schema = {
        **obj(id={"type": "integer"}, mail={"$ref": "#/$defs/Mail"}),
        "required": ["mail"],
        "$defs": {"Mail": {"type": "string", "x-gdpr-sensitive": True}},
    }
    wire = SensitiveFields(schema).wire_schema(SEALED_MEMBER)
    assert wire["properties"]["mail"] == SEALED_MEMBER
    assert wire["properties"]["id"] == {"type": "integer"}
    assert wire["required"] == ["mail"]
    assert "x-gdpr-sensitive" not in json.dumps(wire)


def discriminated(kind, **properties):
    return {**obj(kind={"const": kind, "x-gdpr-sensitive": True}, **properties)}


@pytest.mark.parametrize(
    "schema",
    [
        {"oneOf": [discriminated("person"), discriminated("firm")]},
        {
            "oneOf": [discriminated("person"), discriminated("firm")],
            "anyOf": [{"minProperties": 1}],
        },
        {
            **obj(kind=PERSONAL),
            "if": discriminated("firm"),
            "then": {"required": ["number"]},
        },
        {**obj(kind=PERSONAL), "not": obj(kind={"type": "object"})},
        obj(kind=PERSONAL, all={"items": obj(to=PERSONAL), "contains": obj(to={"const": "x"})}),
    ],
)
def test_the_wire_schema_drops_conditions_that_depend_on_an_encrypted_value(schema):
    clear, wire = (
        {"kind": "person", "all": [{"to": "x"}]},
        SensitiveFields(schema).wire_schema(SEALED_MEMBER),
    )
    assert CompiledSchema(schema).violations(clear) == []
    travelling = {"kind": SEALED, "all": [{"to": SEALED}]}
    assert CompiledSchema(wire).violations(travelling) == []
    assert CompiledSchema(wire).violations({**travelling, "kind": "person"}) != []


def test_payload_keys_that_the_schema_does_not_name_are_shown_as_an_asterisk():
    schema = obj(by_mail={"additionalProperties": obj(name=PERSONAL)})
    payload = {"by_mail": {"ayse@example.com": {"name": "x"}}}
    (member,) = SensitiveFields(schema).members(payload, Mark.SENSITIVE)
    assert (member.pointer, member.shown) == ("/by_mail/ayse@example.com/name", "/by_mail/*/name")
    assert "ayse@example.com" not in repr(member)


def test_a_field_can_be_looked_up_by_its_json_pointer():
    fields = SensitiveFields(obj(customer=obj(tax_id=PERSONAL, country={"type": "string"})))
    assert fields.cover("/customer/tax_id", Mark.SENSITIVE)
    assert not fields.cover("/customer/country", Mark.SENSITIVE)
    assert fields.describe("/customer/country")
    assert not fields.describe("/customer/name")
