//! Checks that the modules of each folder of the server, however deep, can be put in an order.
//!
//! Not here: which order that is, where a page draws one (`layers.rs`).

use std::collections::{BTreeMap, BTreeSet};

use crate::layers::{module_path, origin, paths};
use crate::source::{Source, assert_none, sources};

const SERVER: &str = "server/src/";

/// For each module of one folder, the names of that folder which it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

fn imports_by_folder(sources: &[Source]) -> BTreeMap<String, Imports> {
    let codes: BTreeMap<&str, String> = (sources.iter())
        .filter(|source| source.path.starts_with(SERVER))
        .map(|source| (&*source.path, source.code()))
        .collect();

    let mut folders = BTreeMap::<String, Imports>::new();
    for (path, code) in &codes {
        let own = module_path(path);
        for named in paths(code, &own) {
            // The import counts in the folder where the two paths part.
            let mut parts = own.iter().zip(&named);
            let Some(depth) = parts.position(|(own, named)| own != named) else {
                continue;
            };
            let folder = own[..depth].join("/");
            let root = codes.get(&*format!("{SERVER}{folder}/mod.rs"));
            let module = root.and_then(|root| origin(root, named[depth]));
            let module = module.unwrap_or(named[depth]);

            if module != own[depth] {
                let imports = folders.entry(folder).or_default();
                let of_own = imports.entry(own[depth].to_owned()).or_default();
                of_own.insert(module.to_owned());
            }
        }
    }
    folders
}

/// Takes away each module that imports none of the others. Those that remain lead to a circle.
fn without_an_order(mut imports: Imports) -> Vec<String> {
    loop {
        let remaining: BTreeSet<String> = imports.keys().cloned().collect();
        imports.retain(|_, named| !named.is_disjoint(&remaining));
        if imports.len() == remaining.len() {
            return imports.into_keys().collect();
        }
    }
}

#[test]
fn the_modules_of_each_folder_import_each_other_in_one_direction() {
    let mut problems = Vec::new();
    for (folder, imports) in imports_by_folder(&sources("rs")) {
        let tangled = without_an_order(imports);
        if !tangled.is_empty() {
            problems.push(format!("{folder} has a circle among {tangled:?}"));
        }
    }
    assert_none(problems);
}

#[test]
fn a_circle_is_found_in_a_nested_folder_and_through_a_re_export() {
    let tangled = |code| {
        let sources = [
            Source::new("server/src/a/b/mod.rs", "pub use one::Thing;"),
            Source::new("server/src/a/b/one/deep.rs", "use crate::a::b::two::Other;"),
            Source::new("server/src/a/b/two.rs", code),
        ];
        without_an_order(imports_by_folder(&sources).remove("a/b").unwrap())
    };
    assert_eq!(tangled("use super::one::deep;"), ["one", "two"]);
    assert_eq!(tangled("use super::Thing;"), ["one", "two"]);
    assert_none(tangled("use super::three;"));
}
