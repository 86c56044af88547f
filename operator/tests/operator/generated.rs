//! Tests that the generated CRDs and their page are current, and follow the API conventions.
//!
//! `make crds` rewrites the files, as does running these tests with `UPDATE=1`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ballast_operator::crdgen;

/// The repository root, from the working directory. The build-time path may belong to another clone
/// if clones share a target directory.
fn root() -> PathBuf {
    std::env::current_dir()
        .unwrap()
        .parent()
        .unwrap()
        .to_owned()
}

#[test]
fn the_crd_files_and_their_page_match_the_rust_types() {
    if std::env::var_os("UPDATE").is_some() {
        crdgen::write(&root()).unwrap();
    }
    let page = std::fs::read_to_string(root().join(crdgen::PAGE)).unwrap_or_default();
    assert!(
        page == crdgen::page(),
        "{} is stale; UPDATE=1 rewrites it",
        crdgen::PAGE
    );
    for folder in crdgen::FOLDERS {
        let folder = root().join(folder);
        let all = crdgen::all();
        for (name, yaml) in &all {
            let on_disk = std::fs::read_to_string(folder.join(name)).unwrap_or_default();
            assert_eq!(
                &on_disk,
                yaml,
                "{}/{name} is stale; UPDATE=1 rewrites it",
                folder.display()
            );
        }
        let files = std::fs::read_dir(&folder).unwrap().count();
        assert_eq!(
            files,
            all.len(),
            "{} has a file that is not generated",
            folder.display()
        );
    }
}

/// Before 1.34, Kubernetes estimates a rule on an int-or-string as if the value had 3 MiB, and
/// multiplies that by the size of each list or map around it. It refuses a CRD that costs too much.
#[test]
fn no_list_or_map_has_a_rule_on_an_int_or_string() {
    fn check(path: &str, schema: &serde_json::Value) {
        let is_costly = schema["x-kubernetes-int-or-string"] == true
            && schema["x-kubernetes-validations"].is_array();
        assert!(!(is_costly && path.contains("[]")), "{path} has a rule");

        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            check(&format!("{path}.{name}"), field);
        }
        for keyword in ["items", "additionalProperties"] {
            if let Some(element) = schema.get(keyword) {
                check(&format!("{path}[]"), element);
            }
        }
    }

    for crd in crdgen::definitions() {
        let kind = crd["spec"]["names"]["kind"].as_str().unwrap();
        check(
            kind,
            &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"],
        );
    }
}

/// The cells of one field, by the titles of their columns.
type Row<'a> = BTreeMap<&'a str, &'a str>;

/// The page's tables of fields, by the anchors of their headings.
type Tables<'a> = BTreeMap<String, Vec<Row<'a>>>;

fn tables(page: &str) -> Tables<'_> {
    let mut tables = Tables::new();
    for section in page.split("\n#").skip(1) {
        let (heading, table) = section.split_once('\n').unwrap();
        let heading = heading.replace(['#', '.', '[', ']'], "").to_lowercase();
        let anchor = heading.trim().replace(' ', "-");
        assert!(
            tables.insert(anchor, rows(table)).is_none(),
            "{heading} twice"
        );
    }
    tables
}

fn rows(table: &str) -> Vec<Row<'_>> {
    let mut lines = table
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"))
        .map(|line| line.split(" | ").collect::<Vec<_>>());
    let titles = lines.next().unwrap();
    lines
        .map(|cells| {
            assert_eq!(cells.len(), titles.len(), "{cells:?}");
            titles.iter().copied().zip(cells).collect()
        })
        .collect()
}

fn row_of<'a>(tables: &'a Tables<'a>, anchor: &str, name: &str) -> &'a Row<'a> {
    tables[anchor]
        .iter()
        .find(|row| row["field"].trim_matches('`') == name)
        .unwrap_or_else(|| panic!("{anchor} lacks {name}"))
}

/// A list, a name or a reference may simply be absent. A number or a choice always has a value.
#[test]
fn the_page_gives_a_default_for_every_optional_number_and_choice() {
    let page = crdgen::page();
    let rows = tables(&page).into_values().flatten();
    let mut checked = 0;
    for row in rows.filter(|row| row.contains_key("default")) {
        assert!(!row["description"].is_empty(), "{row:?} has no description");
        assert!(!row["description"].contains("Defaults to"), "{row:?}");

        let has_value = ["integer", "boolean", "`"]
            .iter()
            .any(|start| row["type"].starts_with(start));
        if has_value && row["type"] != "`{name}`" && row["required"].is_empty() {
            assert!(!row["default"].is_empty(), "{row:?} states no default");
            checked += 1;
        }
    }
    assert!(checked > 30, "found only {checked} fields");
}

#[test]
fn the_page_has_columns_for_defaults_and_required_fields() {
    let page = crdgen::page();
    let tables = tables(&page);
    for (anchor, name, required, default) in [
        ("storecluster-spec", "replicas", "", "`1`"),
        ("storecluster-spec", "spread", "", "see description"),
        ("specstorage", "size", "yes", ""),
        ("spectlsissuerref", "group", "", "`cert-manager.io`"),
    ] {
        let row = row_of(&tables, anchor, name);
        assert_eq!((row["required"], row["default"]), (required, default));
    }

    // This default stands between two other sentences, and both remain.
    let class = row_of(&tables, "specstorage", "storageClassName");
    assert_eq!(class["default"], "the cluster's default class");
    assert!(class["description"].contains("volumes. Another class"));
}

#[test]
fn the_page_leads_to_every_field_and_has_each_type_once() {
    let page = crdgen::page();
    let tables = tables(&page);
    for crd in crdgen::definitions() {
        let kind = crd["spec"]["names"]["singular"].as_str().unwrap();
        let parts = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"];
        for part in ["spec", "status"] {
            follow(&tables, &format!("{kind}-{part}"), &parts[part]);
        }
    }

    for name in ["kmsKeyID", "noProxy", "storeNamespace"] {
        let start = format!("\n| `{name}` |");
        assert_eq!(page.matches(&start).count(), 1, "{name}");
    }
}

/// Finds each field of `schema` as a reader does, from the table at `anchor` through its links.
fn follow(tables: &Tables<'_>, anchor: &str, schema: &serde_json::Value) {
    for (name, field) in schema["properties"].as_object().unwrap() {
        let type_ = row_of(tables, anchor, name)["type"];
        let object = field.get("items").unwrap_or(field);
        if let Some((_, link)) = type_.split_once("](#") {
            follow(tables, link.trim_end_matches(')'), object);
        } else if object["properties"].is_object() {
            let is_of_kubernetes =
                crdgen::POD_FIELDS.contains(&&**name) || type_.contains("](https:");
            let is_reference = type_.ends_with("`{name}`");
            assert!(
                is_of_kubernetes || is_reference,
                "{anchor} does not link the fields of {name}"
            );
        }
    }
}

/// Strings in a spec need a maximum length, or the API server rejects CEL rules as too costly.
#[test]
fn crds_hold_to_the_api_conventions() {
    for (name, yaml) in crdgen::all() {
        let crd: serde_json::Value = yaml_serde::from_str(&yaml).unwrap();
        let version = &crd["spec"]["versions"][0];
        assert!(
            version["subresources"]["status"].is_object(),
            "{name} has a status subresource"
        );
        assert_eq!(
            crd["spec"]["names"]["categories"],
            serde_json::json!(["ballast"])
        );
        let schema = &version["schema"]["openAPIV3Schema"];
        let conditions = &schema["properties"]["status"]["properties"]["conditions"];
        assert_eq!(conditions["x-kubernetes-list-type"], "map", "{name}");
        assert_eq!(
            conditions["x-kubernetes-list-map-keys"],
            serde_json::json!(["type"]),
            "{name}"
        );
        walk("", schema, &mut |path, node| {
            for rule in node["x-kubernetes-validations"]
                .as_array()
                .into_iter()
                .flatten()
            {
                let message = rule["message"].as_str().unwrap_or_default();
                assert!(
                    message.contains("must"),
                    "{name}{path}: {message:?} lacks the word 'must'"
                );
            }
            let property = path.rsplit('.').next().unwrap_or_default();
            assert_ne!(node["type"], "number", "{name}{path}: no floats");
            let bounded = node["maxLength"].is_u64() || node["enum"].is_array();
            let of_a_pod = path
                .split('.')
                .any(|part| crdgen::POD_FIELDS.contains(&part));
            if node["type"] == "string" && !of_a_pod && path.starts_with(".spec") && property != "*"
            {
                assert!(bounded, "{name}{path} has no bound");
            }
        });
    }
}

fn walk(path: &str, node: &serde_json::Value, visit: &mut dyn FnMut(&str, &serde_json::Value)) {
    visit(path, node);
    for (key, child) in node["properties"].as_object().into_iter().flatten() {
        walk(&format!("{path}.{key}"), child, visit);
    }
    for (key, child) in [("*", &node["items"]), ("*", &node["additionalProperties"])] {
        if child.is_object() {
            walk(&format!("{path}.{key}"), child, visit);
        }
    }
}
