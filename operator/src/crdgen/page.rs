//! Writes the manual's page of all fields, from the schemas of the CRDs.
//!
//! Most defaults are the operator's and not the schema's. A field's description states such a
//! default in a sentence that begins with "Defaults to", which moves to the column of defaults. A
//! sentence that begins with "If omitted," describes a behaviour, and stays in the description.

use std::collections::{BTreeMap, VecDeque};

use serde_json::Value;

use super::{POD_FIELDS, definitions};

const INTRODUCTION: &str = "\
# StoreCluster, StoreBackup and StoreRestore fields

This page lists every field of the three custom resources, as `kubectl explain` does. `make crds`
generates it. [Stores](../operate/stores.md) has examples, and [Operator](operator.md) describes
the conditions, labels and annotations.

Each object has one table, under its path. Objects of the same type link to the same table. The type
`{name}` refers to an object in the same namespace, as in
`credentialsSecretRef: {name: s3-credentials}`.

A field is required, and its default applies, only if the object around it is present. The defaults
of `defragmentation`, `repair`, `security`, `tls` and `update` also apply if the whole section is
omitted, except that an existing store then keeps TLS on or off as it is. A field without a
default is unset, or empty.
";
const PARTS: [&str; 2] = ["spec", "status"];
const SPEC_HEADER: &str =
    "| field | type | required | default | description |\n|---|---|---|---|---|\n";
const STATUS_HEADER: &str = "| field | type | description |\n|---|---|---|\n";

/// Where Kubernetes describes the type of `status.conditions`.
const CONDITION_URL: &str = "https://pkg.go.dev/k8s.io/apimachinery/pkg/apis/meta/v1#Condition";

/// The page, in Markdown.
pub fn page() -> String {
    let (mut contents, mut sections) = (String::new(), String::new());
    let mut types = Types::default();
    for crd in &definitions() {
        let (kind, names) = (text(&crd["spec"]["names"]["kind"]), &crd["spec"]["names"]);
        let version = &crd["spec"]["versions"][0];
        let [spec, status] = PARTS.map(|part| format!("{kind} {part}"));
        contents += &format!(
            "| {kind} | `{}/{}` | `{}` | {} | {} |\n",
            text(&crd["spec"]["group"]),
            text(&version["name"]),
            text(&names["shortNames"][0]),
            link("spec", &spec),
            link("status", &status),
        );

        for part in PARTS {
            let fields = types.sections(part, schema_of(crd, part));
            sections += &format!("\n## {kind} {part}\n\n{fields}");
        }
    }

    let header = "| kind | API version | short name | you write | the operator writes |\n|---|---|---|---|---|";
    format!("{INTRODUCTION}\n{header}\n{contents}{sections}")
}

fn schema_of<'a>(crd: &'a Value, part: &str) -> &'a Value {
    &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"][part]
}

/// The types of the fields, by their shapes. A CRD's schema names no types, so two objects have the
/// same type if their fields are the same in every respect.
#[derive(Default)]
struct Types {
    /// The heading of each type that has been given a section.
    headings: BTreeMap<String, String>,
}

/// The fields whose types still need a section, as their paths and schemas.
type Queue<'a> = VecDeque<(String, &'a Value)>;

impl Types {
    /// The table of a spec or a status, and a section for each type that is new in it. The walk is
    /// breadth-first, so that a shared type stands under a short path.
    fn sections(&mut self, part: &str, schema: &Value) -> String {
        let mut sections = BTreeMap::new();
        let mut queue = Queue::from([(part.to_owned(), schema)]);
        while let Some((path, schema)) = queue.pop_front() {
            let mut section = String::new();
            if path != part {
                section += &format!("\n### {path}\n\n");
            }
            section += &self.table(&path, schema, &mut queue);
            sections.insert(path, section);
        }
        sections.into_values().collect()
    }

    /// The fields of one object. Only the operator writes a status, so its table says nothing of
    /// required fields and defaults.
    fn table<'a>(&mut self, path: &str, schema: &'a Value, queue: &mut Queue<'a>) -> String {
        let is_spec = path.starts_with("spec");
        let mut table = String::from(if is_spec { SPEC_HEADER } else { STATUS_HEADER });
        for field in children(path, schema) {
            let (name, type_) = (field.name, self.linked_type(&field, queue));
            let details = if is_spec {
                let required = if field.required { "yes" } else { "" };
                let (default, description) = field.default_and_description();
                format!("{required} | {default} | {description}")
            } else {
                field.description()
            };
            table += &format!("| `{name}` | {type_} | {details} |\n");
        }
        table
    }

    /// The field's type, with a link to the type's own fields. A new type joins the queue.
    fn linked_type<'a>(&mut self, field: &Field<'a>, queue: &mut Queue<'a>) -> String {
        if field.path == "status.conditions" {
            return format!("list of [Condition]({CONDITION_URL})");
        }
        let type_ = type_of(field.schema);
        let Some(shape) = field.shape() else {
            return type_;
        };

        let heading = self.headings.entry(shape).or_insert_with(|| {
            queue.push_back((field.path.clone(), field.schema));
            field.path.clone()
        });
        link(&type_, heading)
    }
}

struct Field<'a> {
    name: &'a str,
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
            name,
            path: format!("{path}.{name}"),
            required: required().any(|other| other == name),
            schema,
        })
        .collect()
}

impl Field<'_> {
    /// What identifies the type of the field or of its items, if the page lists that type's fields.
    fn shape(&self) -> Option<String> {
        let object = self.schema.get("items").unwrap_or(self.schema);
        let is_of_a_pod = POD_FIELDS.contains(&self.path.trim_start_matches("spec."));
        if is_of_a_pod || is_reference(object) {
            return None;
        }
        Some(format!(
            "{}{}",
            object.get("properties")?,
            object["required"]
        ))
    }

    /// The description as a cell of a table, which a line break or a bare bar would end.
    fn description(&self) -> String {
        let words = text(&self.schema["description"]).split_whitespace();
        words.collect::<Vec<_>>().join(" ").replace('|', "\\|")
    }

    /// The default, and the description without the sentence that states it.
    fn default_and_description(&self) -> (String, String) {
        let description = self.description();
        if let Some((before, rest)) = description.split_once(" Defaults to ") {
            return match rest.split_once(". ") {
                Some((default, after)) => (default.to_owned(), format!("{before} {after}")),
                None => (rest.trim_end_matches('.').to_owned(), before.to_owned()),
            };
        }

        let default = match &self.schema["default"] {
            _ if description.contains("If omitted, ") => "see description".to_owned(),
            // The default of an object is made of the defaults of its fields.
            Value::Null | Value::Object(_) => String::new(),
            Value::String(value) => format!("`{value}`"),
            value => format!("`{value}`"),
        };
        (default, description)
    }
}

fn is_reference(schema: &Value) -> bool {
    let fields = schema["properties"].as_object();
    fields.is_some_and(|fields| fields.keys().eq(["name"]))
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
        _ if is_reference(schema) => "`{name}`".to_owned(),
        ("object", ..) if values.is_object() => format!("map of {}", type_of(values)),
        ("array", ..) => format!("list of {}", type_of(&schema["items"])),
        (name, Value::Null, _) => name.to_owned(),
        (name, least, Value::Null) => format!("{name}, at least {least}"),
        (name, least, most) => format!("{name}, {least} to {most}"),
    }
}

/// A link to a heading of this page.
fn link(label: &str, heading: &str) -> String {
    let anchor = heading
        .to_lowercase()
        .replace(['.', '[', ']'], "")
        .replace(' ', "-");
    format!("[{label}](#{anchor})")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
