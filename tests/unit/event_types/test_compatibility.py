import copy

import pytest

from django_outbox.event_types.asyncapi import breaking_changes

SCHEMA = {
    "type": "object",
    "title": "An invoice",
    "properties": {
        "id": {"type": "integer"},
        "lines": {"type": "array", "items": {"properties": {"sku": {"type": "string"}}}},
        "name": {"type": "string", "x-gdpr-sensitive": True},
    },
    "required": ["id"],
}


def changed(change):
    new = copy.deepcopy(SCHEMA)
    change(new)
    return breaking_changes({"a.b": {"1": SCHEMA}}, {"a.b": {"1": new}})


@pytest.mark.parametrize(
    "change",
    [
        lambda s: s.update(title="Another", description="text"),
        lambda s: s["properties"].update(note={"type": "string"}),
        lambda s: s["properties"]["id"].update(examples=[1]),
        lambda s: s.update(additionalProperties=True),
    ],
)
def test_texts_and_new_optional_members_break_nobody(change):
    assert changed(change) == []


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda s: s["properties"].pop("lines"), "/properties/lines: removed"),
        (lambda s: s["properties"]["id"].update(type="string"), "/properties/id/type: changed"),
        (lambda s: s["required"].append("name"), "/required: 'name' is now required"),
        (lambda s: s["required"].remove("id"), "/required: 'id' is no longer"),
        (lambda s: s["properties"]["id"].update(minimum=1), "/properties/id/minimum: added"),
        (lambda s: s["properties"]["name"].pop("x-gdpr-sensitive"), "/x-gdpr-sensitive: removed"),
        (lambda s: s.update(additionalProperties=False), "/additionalProperties: added"),
        (
            lambda s: s["properties"]["lines"]["items"]["properties"]["sku"].update(type="integer"),
            "/properties/lines/items/properties/sku/type: changed",
        ),
    ],
)
def test_what_breaks_somebody_is_named_with_its_place(change, expected):
    [found] = changed(change)
    assert found.startswith("a.b version 1: ")
    assert expected in found


def test_a_new_member_breaks_consumers_of_a_closed_schema():
    old = {"a.b": {"1": {**SCHEMA, "additionalProperties": False}}}
    new = copy.deepcopy(old)
    new["a.b"]["1"]["properties"]["note"] = {"type": "string"}
    assert "additional fields" in breaking_changes(old, new)[0]


def test_a_version_may_be_added_but_not_removed():
    assert breaking_changes({"a.b": {"1": SCHEMA}}, {"a.b": {"1": SCHEMA, "2": {}}}) == []
    assert "removed" in breaking_changes({"a.b": {"1": SCHEMA}}, {})[0]


@pytest.mark.parametrize(
    ("keyword", "count"), [("patternProperties", 1), ("dependentSchemas", 1), ("$defs", 0)]
)
def test_a_new_entry_is_a_breaking_change_if_it_restricts_payloads(keyword, count):
    old = {keyword: {"a": {"type": "object"}}}
    new = {keyword: {**old[keyword], "b": {"type": "object"}}}
    assert len(breaking_changes({"t": {"1": old}}, {"t": {"1": new}})) == count


def differences(old, new):
    return breaking_changes({"t": {"1": old}}, {"t": {"1": new}})


@pytest.mark.parametrize("keyword", ["allOf", "anyOf", "oneOf", "prefixItems"])
def test_schemas_in_a_list_are_compared_like_any_other(keyword):
    old = {keyword: [{"type": "null"}, {"type": "string", "description": "A name"}]}
    reworded = {keyword: [{"type": "null"}, {"type": "string", "description": "The name"}]}
    retyped = {keyword: [{"type": "null"}, {"type": "integer", "description": "A name"}]}
    assert differences(old, reworded) == []
    assert differences(old, retyped) == [f"t version 1: /{keyword}/1/type: changed"]
    assert differences(old, {keyword: old[keyword][:1]}) == [f"t version 1: /{keyword}: changed"]


@pytest.mark.parametrize("keyword", ["const", "dependentRequired"])
def test_a_field_that_is_named_like_an_annotation_is_not_ignored(keyword):
    old, new = {keyword: {"title": ["a"]}}, {keyword: {"title": ["b"]}}
    assert differences(old, new) == [f"t version 1: /{keyword}: changed"]
