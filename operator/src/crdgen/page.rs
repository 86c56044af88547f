//! Writes the manual's page of all fields, from the schemas of the CRDs.
//!
//! Most defaults are the operator's and not the schema's. A field's description states such a
//! default in a sentence that begins with "Defaults to" or "If omitted,", and the page moves that
//! sentence to the column of defaults.

use serde_json::Value;

use super::{POD_FIELDS, definitions};

const INTRODUCTION: &str = "\
# StoreCluster and StoreBackup fields

Every field of each kind, under its full path. `make crds` generates this page from the types in
`operator/core/src/crd`; `kubectl explain stc.spec` shows the same descriptions. For tasks and examples,
see [Stores](../kubernetes/stores.md) and [Backups](../kubernetes/backups.md); for conditions,
labels and annotations, see [Operator](operator.md).

A field is required, and its default applies, only if the object around it is present. The defaults
of `defragmentation`, `repair`, `security`, `tls` and `update` also apply if the whole section is
omitted, except that an existing store then keeps TLS on or off as it is. A field without a
default is unset, or empty.
";
const SPEC_HEADER: &str =
    "| field | type | required | default | description |\n|---|---|---|---|---|\n";
const STATUS_HEADER: &str = "| field | type | required | description |\n|---|---|---|---|\n";

/// The page, in Markdown.
pub fn page() -> String {
    let (mut contents, mut sections) = (String::new(), String::new());
    for crd in definitions() {
        let (kind, names) = (text(&crd["spec"]["names"]["kind"]), &crd["spec"]["names"]);
        let version = &crd["spec"]["versions"][0];
        let parts = &version["schema"]["openAPIV3Schema"]["properties"];
        let [spec, status] = ["spec", "status"].map(|part| format!("{kind} {part}"));
        contents += &format!(
            "| {kind} | `{}/{}` | `{}` | {} | {} |\n",
            text(&crd["spec"]["group"]),
            text(&version["name"]),
            text(&names["shortNames"][0]),
            link("spec", &spec),
            link("status", &status),
        );
        sections += &format!("\n## {spec}\n\n{}", spec_tables(&parts["spec"]));
        sections += &format!("\n## {status}\n\n{STATUS_HEADER}");
        for field in descendants("status", &parts["status"]) {
            sections += &field.status_row();
        }
    }
    let header = "| kind | API version | short name | you write | the operator writes |\n|---|---|---|---|---|";
    format!("{INTRODUCTION}\n{header}\n{contents}{sections}")
}

/// One table of the spec's own fields, and one for each of those that has fields itself.
fn spec_tables(spec: &Value) -> String {
    let (mut own, mut nested) = (SPEC_HEADER.to_owned(), String::new());
    for field in children("spec", spec) {
        let inner = field.descendants();
        if inner.is_empty() {
            own += &field.spec_row(&field.code());
            continue;
        }
        own += &field.spec_row(&link(&field.code(), &field.path));
        nested += &format!("\n### {}\n\n{SPEC_HEADER}", field.path);
        nested.extend(inner.iter().map(|field| field.spec_row(&field.code())));
    }
    own + &nested
}

struct Field<'a> {
    /// Such as `spec.clients[].name`.
    path: String,
    required: bool,
    schema: &'a Value,
}

fn children<'a>(path: &str, schema: &'a Value) -> Vec<Field<'a>> {
    if schema["items"].is_object() {
        return children(&format!("{path}[]"), &schema["items"]);
    }
    let required = || schema["required"].as_array().into_iter().flatten();
    let properties = schema["properties"].as_object().into_iter().flatten();
    properties
        .map(|(name, schema)| Field {
            path: format!("{path}.{name}"),
            required: required().any(|other| other == name),
            schema,
        })
        .collect()
}

/// The fields at any depth, each followed by its own.
fn descendants<'a>(path: &str, schema: &'a Value) -> Vec<Field<'a>> {
    let mut all = Vec::new();
    for field in children(path, schema) {
        let inner = field.descendants();
        all.push(field);
        all.extend(inner);
    }
    all
}

impl<'a> Field<'a> {
    fn descendants(&self) -> Vec<Field<'a>> {
        if POD_FIELDS.contains(&self.path.trim_start_matches("spec.")) {
            return Vec::new();
        }
        descendants(&self.path, self.schema)
    }

    fn code(&self) -> String {
        format!("`{}`", self.path)
    }

    fn spec_row(&self, name: &str) -> String {
        let description = self.description();
        let (stated, rest) = split_default(&description);
        let default = match &self.schema["default"] {
            Value::Null => stated.unwrap_or_default().to_owned(),
            Value::Object(_) => "those of its fields".to_owned(),
            Value::String(value) => format!("`{value}`"),
            value => format!("`{value}`"),
        };
        let (type_, required) = (type_of(self.schema), self.required());
        format!("| {name} | {type_} | {required} | {default} | {rest} |\n")
    }

    fn status_row(&self) -> String {
        let (name, type_) = (self.code(), type_of(self.schema));
        let (required, description) = (self.required(), self.description());
        format!("| {name} | {type_} | {required} | {description} |\n")
    }

    fn required(&self) -> &'static str {
        if self.required { "yes" } else { "no" }
    }

    fn description(&self) -> String {
        let words: Vec<_> = text(&self.schema["description"])
            .split_whitespace()
            .collect();
        words.join(" ").replace('|', "\\|")
    }
}

/// The default that a description states, and the rest of the description.
fn split_default(description: &str) -> (Option<&str>, String) {
    let mut openings = [" Defaults to ", " If omitted, "].into_iter();
    let Some((before, sentence)) = openings.find_map(|words| description.split_once(words)) else {
        return (None, description.to_owned());
    };
    match sentence.split_once(". ") {
        Some((default, after)) => (Some(default), format!("{before} {after}")),
        None => (Some(sentence.trim_end_matches('.')), before.to_owned()),
    }
}

fn type_of(schema: &Value) -> String {
    if let Some(values) = schema["enum"].as_array() {
        let values: Vec<_> = values
            .iter()
            .filter_map(Value::as_str)
            .map(|value| format!("`{value}`"))
            .collect();
        return values.join(" or ");
    }
    let values = &schema["additionalProperties"];
    match (
        text(&schema["type"]),
        &schema["minimum"],
        &schema["maximum"],
    ) {
        _ if schema["x-kubernetes-int-or-string"] == true => "quantity".to_owned(),
        _ if schema["format"] == "date-time" => "time".to_owned(),
        ("object", ..) if values.is_object() => format!("map of {}", type_of(values)),
        ("array", ..) => format!("list of {}", type_of(&schema["items"])),
        (name, Value::Null, _) => name.to_owned(),
        (name, least, Value::Null) => format!("{name}, at least {least}"),
        (name, least, most) => format!("{name}, {least} to {most}"),
    }
}

/// A link to a heading of this page.
fn link(label: &str, heading: &str) -> String {
    let anchor = heading.to_lowercase().replace('.', "").replace(' ', "-");
    format!("[{label}](#{anchor})")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
