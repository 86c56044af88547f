//! Checks that a module names only the modules below it, so that no folder has a circle.

use std::collections::BTreeSet;
use std::fs;

use crate::source::{Source, assert_none, sources};

/// The modules of a folder, top first. A module may name only those that come after it.
struct Layers {
    folder: &'static str,
    modules: &'static str,
}

const SERVER: Layers = Layers {
    folder: "server/src/",
    modules: "
        cli tools node serve jobs request consensus state
        verdict client config telemetry command transport runtime",
};

/// The order within each of the server's layers.
const SERVER_FOLDERS: [Layers; 7] = [
    Layers {
        folder: "server/src/tools/",
        modules: "archive migrate offline",
    },
    Layers {
        folder: "server/src/serve/",
        modules: "connections gateway rpc http",
    },
    Layers {
        folder: "server/src/consensus/",
        modules: "replica bootstrap raft peer spool",
    },
    Layers {
        folder: "server/src/state/",
        modules: "apply auth watch lease cluster insight defrag",
    },
    Layers {
        folder: "server/src/telemetry/",
        modules: "audit metrics spans",
    },
    Layers {
        folder: "server/src/transport/",
        modules: "caller dial net tls",
    },
    Layers {
        folder: "server/src/runtime/",
        modules: "
        fatal logging leftovers signals version test_seams tasks threads progress effort clock
        program",
    },
];

const RAFT: Layers = Layers {
    folder: "server/src/consensus/raft/",
    modules: "
        tests start node open
        replication election read members
        network guards
        transfer leadership acks roster
        lifetime role attendance
        state_machine forward snapshot log
        origin landmarks
        testing options observe timeouts failure status entry",
};

const STORAGE: Layers = Layers {
    folder: "server/storage/src/",
    modules: "
        mvcc
        bolt check history
        committer wal
        index_file sums record
        unsynced backend
        schema revision
        background runner observer disk_waits activity
        space dirs lock files proc_file error clock invariant",
};

const OPERATOR: Layers = Layers {
    folder: "operator/src/",
    modules: "
        cli release run http controller
        install crdgen
        backup cluster leader",
};

const CLUSTER: Layers = Layers {
    folder: "operator/src/cluster/",
    modules: "
        status apply observe cleanup
        memory turns effective
        plan ownership
        backup_claim shared_claims",
};

const PLANNER: Layers = Layers {
    folder: "operator/src/cluster/plan/",
    modules: "
        floor in_place bootstrap restore mirror
        rescue diagnose mismatch loss comeback
        quorum_loss pods certificates roll
        repair shrink clients learner leftovers grow
        preflight
        alarms defrag auto_grow volumes
        archive backups bucket
        accounts leader transport marks network
        questions headroom
        step in_place_step",
};

const CORE: Layers = Layers {
    folder: "operator/core/src/",
    modules: "
        cluster
        agent store
        objects pod_state tls
        crd schedule quantity clock
        advice",
};

const CORE_CLUSTER: Layers = Layers {
    folder: "operator/core/src/cluster/",
    modules: "
        helper_pod build archive_status
        quorum view validate
        quota lost_node node_fit
        desired version wait",
};

const BACKUP: Layers = Layers {
    folder: "operator/src/backup/",
    modules: "status plan verify check record build step view",
};

const PLUGIN: Layers = Layers {
    folder: "operator/plugin/src/",
    modules: "
        completion status report fleet top shell members move_in objects erase
        accept_loss backup verify recover in_place backups restore store_restore
        clients tool platform problems sides live archive forward room bucket
        session deployment confirm output proxy",
};

const HARNESS: Layers = Layers {
    folder: "e2e/src/",
    modules: "
        planted suites upstream up
        kubernetes images nemesis load diff
        checks servers faults
        host markdown progress",
};

/// The layers that ARCHITECTURE.md draws.
const DRAWN: [Layers; 8] = [
    SERVER,
    RAFT,
    STORAGE,
    OPERATOR,
    CLUSTER,
    PLANNER,
    CORE,
    CORE_CLUSTER,
];
/// In a drawing, the modules follow a label of this width. Three spaces or more end them.
const LABEL_COLUMNS: usize = 12;

fn all_layers() -> impl Iterator<Item = Layers> {
    let undrawn = [BACKUP, PLUGIN, HARNESS];
    DRAWN.into_iter().chain(SERVER_FOLDERS).chain(undrawn)
}

/// The module path of a file or folder within its crate: `["rpc", "kv"]`.
pub(crate) fn module_path(path: &str) -> Vec<&str> {
    let (_, path) = path.split_once("/src/").unwrap_or_default();
    let parts = path.trim_end_matches(".rs").split('/');
    parts
        .filter(|part| !["", "lib", "main", "mod"].contains(part))
        .collect()
}

/// Splits code into words and single characters, without blanks.
fn tokens(code: &str) -> Vec<&str> {
    let is_sign = |c: char| !c.is_alphanumeric() && c != '_';
    let pieces = code.split_inclusive(is_sign).flat_map(|piece| {
        let (word, sign) = piece.split_at(piece.trim_end_matches(is_sign).len());
        [word, sign.trim()]
    });
    pieces.filter(|token| !token.is_empty()).collect()
}

/// Adds the paths of the tree at the start of `tokens`, such as `a::{b, c::d}`, to `found`. They
/// continue `path`. Returns the tokens after the tree.
fn read_tree<'t, 'a>(
    mut tokens: &'t [&'a str],
    mut path: Vec<&'a str>,
    found: &mut Vec<Vec<&'a str>>,
) -> &'t [&'a str] {
    loop {
        match tokens {
            ["{", ..] => {
                while let ["{" | ",", rest @ ..] = tokens {
                    tokens = read_tree(rest, path.clone(), found);
                }
                return tokens.get(1..).unwrap_or_default();
            }
            [] | ["}", ..] => return tokens,
            ["crate", ..] => path.clear(),
            ["super", ..] => drop(path.pop()),
            [name, ..] => path.push(name),
        }
        if let [_, ":", ":", rest @ ..] = tokens {
            tokens = rest;
        } else {
            found.push(path);
            return match tokens {
                [_, "as", _, rest @ ..] => rest,
                _ => &tokens[1..],
            };
        }
    }
}

/// The paths in `code` that begin with `crate` or `super`, from the crate's root.
pub(crate) fn paths<'a>(code: &'a str, module: &[&'a str]) -> Vec<Vec<&'a str>> {
    let tokens = tokens(code);
    let (mut module, mut rest, mut found) = (module.to_vec(), &tokens[..], Vec::new());
    // For each open brace, whether it begins a module.
    let mut braces = Vec::new();
    loop {
        rest = match rest {
            [] => return found,
            ["crate" | "super", ":", ":", ..] => read_tree(rest, module.clone(), &mut found),
            ["mod", name, "{", rest @ ..] => {
                module.push(name);
                braces.push(true);
                rest
            }
            ["{", rest @ ..] => {
                braces.push(false);
                rest
            }
            ["}", rest @ ..] => {
                if braces.pop() == Some(true) {
                    module.pop();
                }
                rest
            }
            [_, rest @ ..] => rest,
        };
    }
}

/// The module from which the `mod.rs` with this code imports `name`.
pub(crate) fn origin<'a>(code: &'a str, name: &str) -> Option<&'a str> {
    let (tokens, mut found) = (tokens(code), Vec::new());
    for tree in tokens.split(|token| *token == "use").skip(1) {
        read_tree(tree, Vec::new(), &mut found);
    }
    let path = found.into_iter().find(|path| path.last() == Some(&name))?;
    path.into_iter().find(|part| *part != "self")
}

impl Layers {
    /// The module of this folder to which a path leads.
    fn module_in<'a>(&self, path: &[&'a str]) -> Option<&'a str> {
        let folder = module_path(self.folder);
        let below = path.strip_prefix(&folder[..])?;
        below.first().copied()
    }

    /// The module of this folder that holds a file. Programs in `bin` stand above all.
    fn module_of<'a>(&self, source: &'a Source) -> Option<&'a str> {
        let module = self.module_in(&module_path(&source.path));
        module.filter(|module| source.path.starts_with(self.folder) && *module != "bin")
    }

    /// Describes each reference from `source` to a layer above its own, also through a re-export
    /// in `root`, the code of the folder's `mod.rs`.
    fn upward_references(&self, source: &Source, root: &str) -> Vec<String> {
        let Some(own) = self.module_of(source) else {
            return Vec::new();
        };
        let layers = self.modules.split_whitespace();
        let above: Vec<_> = layers.take_while(|layer| *layer != own).collect();
        let code = source.code();
        paths(&code, &module_path(&source.path))
            .iter()
            .filter_map(|path| self.module_in(path))
            .flat_map(|name| [name].into_iter().chain(origin(root, name)))
            .filter(|name| above.contains(name))
            .map(|name| format!("{} names {name}, a layer above {own}", source.path))
            .collect()
    }

    fn is_drawn_in(&self, page: &str) -> bool {
        page.split("```").any(|drawing| {
            let rows = drawing.lines().filter_map(|row| row.get(LABEL_COLUMNS..));
            let modules = rows.filter_map(|row| row.split("   ").next());
            let drawn = modules.flat_map(str::split_whitespace);
            drawn.eq(self.modules.split_whitespace())
        })
    }
}

#[test]
fn no_file_names_a_layer_above_its_own() {
    let sources = sources("rs");
    for layers in all_layers() {
        let path = format!("{}mod.rs", layers.folder);
        let root = sources.iter().find(|source| source.path == path);
        let root = root.map_or_default(Source::code);
        let check = |source| layers.upward_references(source, &root);
        assert_none(sources.iter().flat_map(check));
    }
}

#[test]
fn every_module_has_a_place_in_the_layers() {
    let sources = sources("rs");
    for layers in all_layers() {
        let modules: BTreeSet<_> = sources
            .iter()
            .filter_map(|source| layers.module_of(source))
            .collect();
        let listed = layers.modules.split_whitespace().collect();
        let wrong = modules.symmetric_difference(&listed);
        assert_none(wrong.map(|name| format!("{}{name} is unlisted or gone", layers.folder)));
    }
}

#[test]
fn the_architecture_draws_the_same_layers() {
    let page = fs::read_to_string("../ARCHITECTURE.md").unwrap();
    let missing = DRAWN.iter().filter(|layers| !layers.is_drawn_in(&page));
    assert_none(
        missing.map(|layers| format!("no drawing of {}:{}", layers.folder, layers.modules)),
    );
}

const SAMPLE: Layers = Layers {
    folder: "app/src/cluster/",
    modules: "plan view quorum",
};

#[test]
fn an_upward_import_is_found_however_it_is_written() {
    let path = "app/src/cluster/view/slot.rs";
    let root = "pub use self::plan::{Step, next};";
    let check = |text| SAMPLE.upward_references(&Source::new(path, text), root);
    for text in [
        "use crate::cluster::plan::Step;",
        "use crate::cluster::{\n    quorum::{self as q, Votes},\n    plan,\n};",
        "use crate::{clock, cluster::{quorum, plan::*}};",
        "use crate::cluster::next;",
        "use super::super::plan as planner;",
        "mod tests {\n    fn f() {}\n    use super::super::super::plan;\n}",
        "mod a {}\nuse super::super::plan;",
        "let step = crate::cluster::plan::next(&view);",
    ] {
        let expected = format!("{path} names plan, a layer above view");
        assert_eq!(check(text), [expected], "{text}");
    }
    assert_none(check(
        "// crate::cluster::plan\nuse crate::{plan, cluster::{quorum::{plan}}};",
    ));
    assert_none(check("use super::plan;"));
}

#[test]
fn a_drawing_with_other_modules_or_another_order_is_found() {
    let page = |top| format!("```text\ndecide      {top}   plan it\ncount       quorum\n```\n");
    assert!(SAMPLE.is_drawn_in(&page("plan  view")));
    for top in ["view  plan", "plan", "plan  view  build"] {
        assert!(!SAMPLE.is_drawn_in(&page(top)), "{top}");
    }
}
