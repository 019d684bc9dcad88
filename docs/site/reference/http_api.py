"""The page of the HTTP API, from the OpenAPI description that a node serves.

Routes, parameters, responses and named types must have a description. A type's fields need none, since a name such as `key` may say enough.
"""

import json

from . import markdown, prose
from .sources import SourceError, Sources

OPERATION_KEYS = {"operationId", "summary", "parameters", "requestBody", "responses", "security"}
SCHEMA_KEYS = set("$ref type format minimum maximum description default enum anyOf oneOf items properties required additionalProperties".split())


def pages(sources: Sources) -> dict[str, str]:
    document = json.loads(sources.node().get("/v1/openapi.json"))
    return {"docs/reference/http.md": Renderer(document).render()}


def required_text(entry: dict, key: str, place: str) -> str:
    if not entry.get(key):
        raise SourceError(f"/v1/openapi.json: {place} has no {key}")
    return entry[key]


def check_keys(entry: dict, known: set[str]) -> None:
    unknown = sorted(set(entry) - known)
    if unknown:
        raise SourceError(f"/v1/openapi.json: {', '.join(unknown)} is not understood in {json.dumps(entry)}")


class Renderer:
    def __init__(self, document: dict):
        self.document = document

    def render(self) -> str:
        paths = self.document["paths"]
        routes = [self.route(f"{method.upper()} {path}", operation) for path in sorted(paths) for method, operation in paths[path].items()]
        schemas = self.document["components"]["schemas"]
        # An enum's values appear wherever the enum is used.
        types = [self.type_section(name, schemas[name]) for name in sorted(schemas) if "enum" not in schemas[name]]
        return markdown.join([markdown.heading(2, "Routes"), *routes, markdown.heading(2, "JSON types"), *types])

    def resolve(self, entry: dict) -> dict:
        """Returns what a `$ref` points to. Any other entry stays as it is."""
        if "$ref" not in entry:
            return entry
        kind, name = entry["$ref"].removeprefix("#/components/").split("/")
        return self.document["components"][kind][name]

    def route(self, title: str, operation: dict) -> str:
        check_keys(operation, OPERATION_KEYS)
        parameters = [self.parameter_row(title, parameter) for parameter in operation["parameters"]]
        responses = [self.response_row(title, status, response) for status, response in operation["responses"].items()]
        parts = [
            # Without backticks, mdBook would take a final {key} for the heading's attributes.
            markdown.heading(3, markdown.code(title)),
            prose.render(required_text(operation, "summary", title)),
            self.special_credentials(operation),
            markdown.table(["Parameter", "In", "Type", "Description"], parameters) if parameters else "",
            self.request_body(title, operation["requestBody"]) if "requestBody" in operation else "",
            markdown.table(["Status", "Response body", "Description"], responses),
        ]
        return markdown.join(parts)

    def special_credentials(self, operation: dict) -> str:
        """Says how a route's authentication differs from that of the other routes."""
        usual = self.document["security"]
        accepted = operation.get("security", usual)
        if accepted == usual:
            return ""
        if not accepted:
            return "This route needs no credentials."
        if [way for way in accepted if way != {"tokenInQuery": []}] != usual:
            raise SourceError(f"/v1/openapi.json: the security of {operation['operationId']} is not understood")
        parameter = self.document["components"]["securitySchemes"]["tokenInQuery"]["name"]
        return f"This route also accepts a token in the query parameter {markdown.code(parameter)}."

    def parameter_row(self, route: str, parameter: dict) -> list[str]:
        description = required_text(parameter, "description", f"the parameter {parameter['name']} of {route}")
        kind = self.type_name(parameter["schema"]) + (", required" if parameter.get("required") else "")
        return [markdown.code(parameter["name"]), parameter["in"], kind, prose.cell(description)]

    def request_body(self, route: str, body: dict) -> str:
        description = required_text(body, "description", f"the request body of {route}")
        return f"**Request body** ({self.content(body)}): {prose.cell(description)}"

    def response_row(self, route: str, status: str, response: dict) -> list[str]:
        response = self.resolve(response)
        description = required_text(response, "description", f"the response {status} of {route}")
        return ["other" if status == "default" else status, self.content(response), prose.cell(description)]

    def content(self, body: dict) -> str:
        """Returns a body's media types, each with its JSON type if that is known."""
        shown = []
        for media_type, content in body.get("content", {}).items():
            json_type = f", {self.type_name(content['schema'])}" if "schema" in content else ""
            shown.append(markdown.code(media_type) + json_type)
        return " or ".join(shown) or "none"

    def type_section(self, name: str, schema: dict) -> str:
        check_keys(schema, SCHEMA_KEYS)
        if "properties" in schema:
            body = self.field_table(schema)
        elif "oneOf" in schema:
            body = "This type is one of:\n\n" + "\n".join(f"- {self.type_name(choice)}" for choice in schema["oneOf"])
        else:
            body = f"Type: {self.type_name(schema)}."
        return markdown.join([markdown.heading(3, name), prose.render(required_text(schema, "description", f"the type {name}")), body])

    def field_table(self, schema: dict) -> str:
        rows = []
        for name, member in schema["properties"].items():
            kind = self.type_name(member) + (", required" if name in schema.get("required", []) else "")
            default = f"\n\nDefault: `{json.dumps(member['default'])}`" if "default" in member else ""
            rows.append([markdown.code(name), kind, prose.cell(member.get("description", "") + default)])
        return markdown.table(["Field", "Type", "Description"], rows)

    def type_name(self, schema: dict) -> str:
        """Returns a type in a few words, with links to the named types."""
        # In JSON Schema, `true` allows any value.
        if schema is True:
            return "any JSON value"
        check_keys(schema, SCHEMA_KEYS)
        if "enum" in self.resolve(schema):
            return " or ".join(markdown.code(json.dumps(value)) for value in self.resolve(schema)["enum"])
        if "$ref" in schema:
            name = schema["$ref"].rpartition("/")[2]
            return f"[{name}]({markdown.anchor(name)})"
        if "anyOf" in schema:
            return " or ".join(map(self.type_name, schema["anyOf"]))
        if "items" in schema:
            return f"array of {self.type_name(schema['items'])}"
        if "properties" in schema:
            return "{" + ", ".join(f'"{name}": {self.type_name(member)}' for name, member in schema["properties"].items()) + "}"
        if "type" not in schema:
            raise SourceError(f"/v1/openapi.json: this type is not understood: {json.dumps(schema)}")
        return " or ".join(schema["type"]) if isinstance(schema["type"], list) else schema["type"]
