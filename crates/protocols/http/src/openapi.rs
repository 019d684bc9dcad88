//! Generates the API's description, in OpenAPI 3.1, from the table of its routes and from the types
//! of its bodies.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

const JSON: &str = "application/json";

/// What a body consists of.
#[derive(Clone, Copy)]
pub(super) enum Content {
    Nothing,
    /// A media type without a schema.
    Media(&'static str),
    Json(fn(&mut SchemaGenerator) -> Schema),
}

impl Content {
    /// Any JSON.
    pub(super) const JSON: Content = Content::Media(JSON);

    /// One object of this type, or a list of them.
    pub(super) fn one_or_list<T: JsonSchema>() -> Content {
        Content::Json(|generator| {
            let one = generator.subschema_for::<T>();
            let list = generator.subschema_for::<Vec<T>>();
            schemars::json_schema!({ "anyOf": [one, list] })
        })
    }

    fn describe(self, description: &str, generator: &mut SchemaGenerator) -> Value {
        match self {
            Content::Nothing => json!({ "description": description }),
            Content::Media(kind) => json!({ "description": description, "content": { kind: {} } }),
            Content::Json(schema) => {
                let content = json!({ JSON: { "schema": schema(generator) } });
                json!({ "description": description, "content": content })
            }
        }
    }
}

/// A parameter in the query or in a header: its name, its type in JSON Schema, and what it means.
pub(super) type Parameter = (&'static str, &'static str, &'static str);

/// What the description says about one route.
#[derive(Clone, Default)]
pub(crate) struct Operation {
    id: &'static str,
    summary: &'static str,
    parameters: Vec<(&'static str, Parameter)>,
    body: Option<(Content, &'static str)>,
    answers: Vec<(u16, Content, &'static str)>,
    security: Option<Value>,
}

impl Operation {
    pub(super) fn new(id: &'static str, summary: &'static str) -> Operation {
        Operation {
            id,
            summary,
            ..Operation::default()
        }
    }

    pub(super) fn query(mut self, parameters: &[Parameter]) -> Operation {
        self.parameters
            .extend(parameters.iter().map(|parameter| ("query", *parameter)));
        self
    }

    pub(super) fn headers(mut self, parameters: &[Parameter]) -> Operation {
        self.parameters
            .extend(parameters.iter().map(|parameter| ("header", *parameter)));
        self
    }

    pub(super) fn body(self, content: Content, description: &'static str) -> Operation {
        Operation {
            body: Some((content, description)),
            ..self
        }
    }

    pub(super) fn answer(
        mut self,
        status: u16,
        content: Content,
        description: &'static str,
    ) -> Operation {
        self.answers.push((status, content, description));
        self
    }

    /// Answers with server-sent events. `EventSource` sends no headers, so the token may be in the
    /// query.
    pub(super) fn events(self, description: &'static str) -> Operation {
        let security = Some(json!([
            { "token": [] },
            { "tokenInQuery": [] },
            { "password": [] },
            { "certificate": [] },
            {},
        ]));
        Operation { security, ..self }.answer(200, Content::Media("text/event-stream"), description)
    }

    /// Needs no credentials.
    pub(super) fn open(self) -> Operation {
        Operation {
            security: Some(json!([])),
            ..self
        }
    }

    fn describe(&self, path: &str, generator: &mut SchemaGenerator) -> Value {
        let mut responses: Map<String, Value> = Map::new();
        for (status, content, description) in &self.answers {
            responses.insert(status.to_string(), content.describe(description, generator));
        }
        responses.insert(
            "default".to_owned(),
            json!({ "$ref": "#/components/responses/Problem" }),
        );

        let mut operation = json!({
            "operationId": self.id,
            "summary": self.summary,
            "parameters": self.describe_parameters(path),
            "responses": responses,
        });
        if let Some((content, description)) = self.body {
            operation["requestBody"] = content.describe(description, generator);
        }
        if let Some(security) = &self.security {
            operation["security"] = security.clone();
        }
        operation
    }

    /// Describes the placeholders in the path, such as `{key}`, and then the other parameters.
    fn describe_parameters(&self, path: &str) -> Vec<Value> {
        let placeholders = path
            .split('/')
            .filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));

        let mut parameters = Vec::new();
        for name in placeholders {
            parameters.push(json!({
                "name": name,
                "in": "path",
                "required": true,
                "description": "Must be percent-encoded. For example, write `a/b` as `a%2Fb`.",
                "schema": { "type": "string" },
            }));
        }
        for (place, (name, kind, description)) in &self.parameters {
            let schema = if *kind == "array" {
                json!({ "type": kind, "items": { "type": "string" } })
            } else {
                json!({ "type": kind })
            };
            parameters.push(json!({
                "name": name,
                "in": place,
                "description": description,
                "schema": schema,
            }));
        }
        parameters
    }
}

/// Returns the whole description. Each operation comes with its method and its path.
pub(super) fn describe<'o>(
    operations: impl Iterator<Item = (&'o str, &'o str, &'o Operation)>,
) -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut generator = settings.into_generator();
    let mut paths = json!({});
    for (method, path, operation) in operations {
        paths[path][method.to_lowercase()] = operation.describe(path, &mut generator);
    }

    let problem_schema = generator.subschema_for::<super::problem::Details<'_>>();
    let problem = json!({
        "description": "The request has failed.",
        "content": { "application/problem+json": { "schema": problem_schema } },
    });

    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Cirrus",
            "version": "1",
            "description": "Keys, SQL and procedures over HTTP. You can send any request to any \
                            node. The rest of the API is available through gRPC-Web on the same \
                            port.",
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/" }],
        // The last choice is for a cluster without accounts.
        "security": [{ "token": [] }, { "password": [] }, { "certificate": [] }, {}],
        "paths": paths,
        "components": {
            "schemas": generator.take_definitions(true),
            "responses": { "Problem": problem },
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "A token from `cirrus token create`, or a JWT from an identity \
                                    provider.",
                },
                "tokenInQuery": { "type": "apiKey", "in": "query", "name": "access_token" },
                "password": { "type": "http", "scheme": "basic" },
                "certificate": { "type": "mutualTLS" },
            },
        },
    })
}
