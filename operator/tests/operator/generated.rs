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

/// A field as the page lists it. The path has no `[]`.
struct Item {
    path: String,
    type_: String,
    description: String,
}

fn items(text: &str) -> Vec<Item> {
    let unwrapped = text.replace("\n  ", " ");
    let items = unwrapped
        .lines()
        .filter_map(|line| line.strip_prefix("- `"));
    let parse = |item: &str| {
        let (path, rest) = item.split_once("` (").expect(item);
        let (type_, description) = rest.split_once("):").expect(item);
        Item {
            path: path.replace("[]", ""),
            type_: type_.to_owned(),
            description: description.to_owned(),
        }
    };
    items.map(parse).collect()
}

/// A list, a name or a reference may simply be absent. A number or a choice always has a value.
#[test]
fn the_page_gives_a_default_for_every_optional_number_and_choice() {
    let mut checked = 0;
    for Item {
        path,
        type_,
        description,
    } in items(&crdgen::page())
    {
        if !path.starts_with("spec.") {
            continue;
        }
        assert!(!description.is_empty(), "{path} has no description");
        let has_value = ["integer", "boolean", "`"]
            .iter()
            .any(|start| type_.starts_with(start));
        if has_value && type_ != "`{name}`" && !type_.ends_with(", required") {
            let has_default =
                description.contains("Defaults to ") || description.contains("If omitted, ");
            assert!(has_default, "{path} states no default");
            checked += 1;
        }
    }
    assert!(checked > 30, "found only {checked} fields");
}

#[test]
fn the_page_leads_to_every_field_and_has_each_type_once() {
    let page = crdgen::page();
    let mut sections = BTreeMap::new();
    for section in page.split("\n#").skip(1) {
        let (heading, list) = section.split_once('\n').unwrap();
        let heading = heading.replace(['#', '.', '[', ']'], "").to_lowercase();
        let anchor = heading.trim().replace(' ', "-");
        assert!(
            sections.insert(anchor, items(list)).is_none(),
            "{heading} twice"
        );
    }
    for crd in crdgen::definitions() {
        let kind = crd["spec"]["names"]["singular"].as_str().unwrap();
        let parts = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"];
        for part in ["spec", "status"] {
            follow(&sections, &format!("{kind}-{part}"), part, &parts[part]);
        }
    }
    for field in [".kmsKeyID` (", ".noProxy` (", ".storeNamespace` ("] {
        assert_eq!(page.matches(field).count(), 1, "{field}");
    }
}

/// Finds each field of `schema` as a reader does, from the section at `anchor` through its links.
/// In that section, the fields' paths begin with `parent`.
fn follow(
    sections: &BTreeMap<String, Vec<Item>>,
    anchor: &str,
    parent: &str,
    schema: &serde_json::Value,
) {
    for (name, field) in schema["properties"].as_object().unwrap() {
        let path = format!("{parent}.{name}");
        let item = sections[anchor].iter().find(|item| item.path == path);
        let Item { type_, .. } = item.unwrap_or_else(|| panic!("{anchor} lacks {path}"));

        let object = field.get("items").unwrap_or(field);
        let is_of_kubernetes = crdgen::POD_FIELDS.contains(&&**name) || type_.contains("](https:");
        let is_reference = type_.starts_with("`{name}`");
        if let Some((_, link)) = type_.split_once("](#") {
            let (anchor, _) = link.split_once(')').unwrap();
            let (parent, _) = sections[anchor][0].path.rsplit_once('.').unwrap();
            follow(sections, anchor, parent, object);
        } else if object["properties"].is_object() && !is_of_kubernetes && !is_reference {
            follow(sections, anchor, &path, object);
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
