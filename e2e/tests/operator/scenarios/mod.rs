//! Takes StoreClusters through their life on a real Kubernetes, the way a user would.
//!
//! A scenario is one store in its own namespace, and a list of steps. Scenarios run side by side,
//! since most of their time is waiting. `BALLAST_STEPS=a,b` selects scenarios or steps by name, and
//! `BALLAST_E2E_CLUSTER=up` uses the running cluster of `make up`.

mod advice;
mod archive;
mod cert_manager;
mod certificates;
mod changed_store;
mod crashes;
pub(crate) mod data;
mod deletion;
mod events;
mod first_release;
mod hosting;
mod hundred;
mod in_place;
mod kamaji;
mod load;
pub(crate) mod members;
mod moves;
mod nodes;
mod nospace_drill;
mod plugin;
mod policies;
mod production;
mod rights;
mod set_back;
mod situations;
mod slow;
mod small;
mod space;
pub(crate) mod store;
mod tenants;
mod terminal;
pub(crate) mod updates;
pub(crate) mod world;
pub(crate) mod writer;

use std::sync::Mutex;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::progress::say;
use ballast_e2e::suites::is_long;
use ballast_e2e::wait::now;
use ballast_testkit::part;

use policies::Policies;
use store::Store;
use world::World;
use writer::Writer;

/// How many scenarios run at a time.
const PARALLEL: usize = 3;

/// The steps take from this page what a user would paste.
const PAGE: &str = include_str!("../../../../docs/disaster-recovery.md");

type Action = fn(&Store<'_>) -> Result<()>;

#[derive(Clone, Copy)]
struct Scenario {
    name: &'static str,
    create: Action,
    steps: &'static [(&'static str, Action)],
    /// Whether a writer runs throughout the steps.
    load: bool,
    operator: Operator,
    policies: Policies,
    long_only: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Operator {
    Shared,
    /// No other scenario runs at the same time.
    Exclusive,
    /// Exclusive, and killed after every action that it takes.
    Crashing,
}

const DEFAULT: Scenario = Scenario {
    name: "",
    create: |store| store.create("replicas: 3"),
    steps: &[],
    load: true,
    operator: Operator::Shared,
    policies: Policies::All,
    long_only: false,
};

/// The steps that stop all writes on purpose.
const OUTAGES: [&str; 3] = ["hibernate", "move-volumes", "no-space"];

const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "members",
        create: |store| store.create("replicas: 1"),
        steps: &[
            ("grow-to-3", |store| store.scale(3)),
            ("grow-to-5", |store| store.scale(5)),
            ("shrink-to-3", |store| store.scale(3)),
            ("delete-pod", members::delete_pod),
            ("delete-claim", members::delete_claim),
            ("hibernate", members::hibernate),
        ],
        ..DEFAULT
    },
    Scenario {
        name: "updates",
        steps: &[
            ("options", updates::options),
            ("image", updates::image),
            ("certificates", certificates::reissue),
            ("authority", certificates::rotate_authority),
        ],
        ..DEFAULT
    },
    Scenario {
        name: "nodes",
        create: |store| members::create_with_own_node(store, 3),
        steps: &[
            ("options-apart", updates::options),
            ("drain", members::drain),
            ("lose-node", members::lose_node),
        ],
        ..DEFAULT
    },
    Scenario {
        name: "dns",
        create: |store| members::create_with_own_node(store, 6),
        steps: &[("lose-leader-and-dns", slow::lose_leader_and_dns)],
        load: false,
        operator: Operator::Exclusive,
        ..DEFAULT
    },
    Scenario {
        name: "slow",
        create: archive::create,
        steps: &[("slow-surroundings", slow::slow_store_and_api_server)],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
        ..DEFAULT
    },
    // The suite `operator_basics` runs these three by their names.
    Scenario {
        name: "samples",
        policies: Policies::Labels,
        create: data::create_minimal,
        steps: &[("rights", rights::check), ("tenant", data::tenant)],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "first-release",
        policies: Policies::None,
        create: first_release::create,
        steps: &[
            ("prune", first_release::prune_backups),
            ("empty", first_release::defragment_when_emptied),
            ("fill", first_release::fill_quota),
            ("claim-restore", first_release::restore_from_claim),
            ("cannot-run", first_release::updates_that_cannot_run),
            ("retain", first_release::retain_volume),
            ("refuse-spec", first_release::refused_specs),
            ("scale-as-admin", first_release::scale_as_admin),
        ],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "uninstall",
        policies: Policies::None,
        create: first_release::create,
        steps: &[("delete-unattended", first_release::uninstall)],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
    },
    Scenario {
        name: "data",
        steps: &[
            ("s3-restore", data::restore_from_s3),
            ("full-volume", data::full_volume),
        ],
        ..DEFAULT
    },
    Scenario {
        name: "plugin",
        create: plugin::create,
        steps: &[
            ("inspect", plugin::inspect),
            ("maintain", plugin::maintain),
            ("recover", plugin::recover),
        ],
        load: false,
        ..DEFAULT
    },
    Scenario {
        name: "archive",
        create: archive::create,
        steps: &[
            ("history", archive::history),
            ("restore-to-a-time", archive::restore_to_a_time),
            ("restore-rights", in_place::rights),
            ("in-place", in_place::roll_back_once),
        ],
        load: false,
        ..DEFAULT
    },
    Scenario {
        name: "deletion",
        create: deletion::create,
        steps: &[
            ("by-mistake", deletion::by_mistake),
            ("last-word", deletion::last_word),
            ("with-volumes", deletion::with_volumes),
            ("on-purpose", deletion::on_purpose),
        ],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "sources",
        create: archive::create,
        steps: &[
            ("go-back", advice::go_back),
            ("go-to-a-time", advice::go_to_a_time),
            ("lose-all-volumes", advice::lose_all_volumes),
            ("take-newer-backup", advice::take_newer_backup),
        ],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "all-on",
        policies: Policies::Labels,
        create: production::create,
        steps: &[("production", production::run_every_command)],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "old-backups",
        create: changed_store::create,
        steps: &[("changed-store", changed_store::restore_after_each_change)],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "no-archive",
        create: in_place::create,
        steps: &[("ignore-archive", advice::ignore_archive)],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "cloud-disks",
        create: |store| nodes::create_concentrated(store, 7, "movable"),
        steps: &[("move-volumes", nodes::move_volumes)],
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "local-disks",
        create: |store| nodes::create_concentrated(store, 8, "node-local"),
        steps: &[("give-up-volumes", nodes::give_up_volumes)],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "pools",
        create: nodes::create_on_first_node,
        steps: &[
            ("refuse-to-move", nodes::refuse_to_move),
            ("move-members", nodes::move_to_second_node),
        ],
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "autoscaler",
        create: |_| Ok(()),
        steps: &[("late-node", nodes::wait_for_late_node)],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "new-policy",
        steps: &[("named-ports", policies::keep_named_ports)],
        policies: Policies::None,
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "recovery",
        create: in_place::create,
        steps: &[("lose-quorum", in_place::recover)],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "set-back",
        create: in_place::create,
        steps: &[
            ("keep-outvoted", set_back::keep_outvoted),
            ("keep-majority", set_back::keep_majority),
            ("get-back", set_back::get_back),
            ("accept-loss", set_back::accept_loss),
        ],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "rollbacks",
        create: |_| Ok(()),
        steps: &[("three-rollbacks", in_place::roll_back_tenant)],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "small",
        create: |_| Ok(()),
        steps: &[("fifty-nodes", small::serve_control_plane)],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "move",
        create: |_| Ok(()),
        steps: &[("in-on-and-back", moves::in_on_and_back)],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "worst-day",
        create: archive::create,
        steps: &[
            ("apply-again", archive::worst_day),
            ("only-the-bucket", archive::only_the_bucket),
        ],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "cert-manager",
        create: cert_manager::start,
        steps: &[
            ("intermediates", cert_manager::intermediates),
            ("expiry", cert_manager::expiry),
        ],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "plain",
        create: |store| store.create("replicas: 3, tls: {mode: Disabled}"),
        steps: &[
            ("to-tls", certificates::enable),
            ("refuse-plaintext", certificates::refuse_plaintext),
            ("own-secrets", certificates::own_secrets),
        ],
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "mistakes",
        create: |store| store.create("replicas: 3, quota: 64Mi"),
        steps: &[
            ("bad-image", updates::bad_image),
            ("bad-option", updates::bad_option),
            ("storage-class", members::storage_class),
            ("no-space", data::no_space),
        ],
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "runaway",
        create: archive::create,
        steps: &[("named", space::runaway), ("make-room", space::make_room)],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "scratch",
        policies: Policies::None,
        create: |_| Ok(()),
        steps: &[("nospace-drill", nospace_drill::follow)],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "growth",
        create: space::create_growing,
        steps: &[("double", space::double), ("ceiling", space::ceiling)],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "events",
        policies: Policies::Labels,
        create: events::create,
        steps: &[("apart", events::apart), ("owners", events::owners)],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
    },
    Scenario {
        name: "kamaji",
        policies: Policies::Labels,
        create: kamaji::create,
        steps: &[
            ("add-tenant", kamaji::add_tenant),
            ("roll-back-tenant", kamaji::roll_back),
        ],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
    },
    Scenario {
        name: "accounts",
        create: tenants::create_single,
        steps: &[("widen-and-remove", tenants::widen_and_remove)],
        load: false,
        ..DEFAULT
    },
    Scenario {
        name: "intruder",
        create: tenants::create,
        steps: &[
            ("closed-update", tenants::update),
            ("closed-recovery", tenants::recover),
            ("closed-restore", tenants::restore_open_data),
        ],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "hoster",
        policies: Policies::Labels,
        create: tenants::guide::create,
        steps: &[
            ("keep-apart", tenants::guide::keep_apart),
            ("serve-outside", tenants::guide::serve_outside),
            ("move-out", tenants::guide::move_out),
        ],
        load: false,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "crowded",
        policies: Policies::None,
        create: tenants::create_crowded,
        steps: &[("idle-accounts", tenants::idle)],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
    },
    Scenario {
        name: "single",
        create: |store| store.create("replicas: 1, update: {strategy: Surge}"),
        steps: &[("surge", updates::options)],
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "crashes",
        create: |store| store.create("replicas: 1"),
        steps: &[
            ("crash-grow-to-3", |store| store.scale(3)),
            ("crash-grow-to-5", |store| store.scale(5)),
            ("crash-shrink-to-3", |store| store.scale(3)),
            ("crash-delete-claim", members::delete_claim),
            ("crash-image", updates::image),
            ("crash-authority", certificates::rotate_authority),
        ],
        operator: Operator::Crashing,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "large",
        create: data::create_fragmented,
        steps: &[("defragment", data::defragment)],
        operator: Operator::Exclusive,
        long_only: true,
        ..DEFAULT
    },
    Scenario {
        name: "hundred",
        policies: Policies::None,
        create: hundred::create,
        steps: &[("idle", hundred::idle)],
        load: false,
        operator: Operator::Exclusive,
        long_only: true,
    },
];

#[test]
fn stores_keep_every_write_and_explain_their_problems() -> Result<()> {
    let names = std::env::var("BALLAST_STEPS").unwrap_or_default();
    let names: Vec<&str> = names.split_terminator(',').collect();
    let all: Vec<Scenario> = SCENARIOS.iter().copied().chain(situations::all()).collect();
    for name in &names {
        ensure!(
            all.iter()
                .any(|scenario| scenario.selected(&[name]).count() > 0),
            "BALLAST_STEPS: no scenario or step is named {name}"
        );
    }
    let selected = all
        .iter()
        .filter(|scenario| scenario.selected(&names).count() > 0);
    let (alone, together): (Vec<&Scenario>, _) = part::of(selected)
        .into_iter()
        .partition(|scenario| scenario.runs_alone());

    let world = World::start()?;
    let failed = Mutex::new(Vec::new());
    let run = |scenario: &Scenario| {
        let store = Store::new(&world, scenario.name, "store");
        let result = scenario.run(&store, &names);
        if let Err(error) = &result {
            say(&format!(
                "FAILED {}: {error:#}\n{}",
                scenario.name,
                store.describe()
            ));
            failed.lock().expect("no holder panics").push(scenario.name);
        }
        let keep = result.is_err() && std::env::var_os("BALLAST_E2E_KEEP").is_some();
        if !keep && let Err(error) = store.clean_up() {
            say(&format!("FAILED to delete {}: {error:#}", scenario.name));
            failed.lock().expect("no holder panics").push(scenario.name);
        }
    };
    let queue = Mutex::new(together.into_iter());
    let next = || queue.lock().expect("no holder panics").next();
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL {
            scope.spawn(|| std::iter::from_fn(next).for_each(run));
        }
    });
    alone.into_iter().for_each(run);
    let failed = failed.into_inner()?;
    ensure!(failed.is_empty(), "failed: {}", failed.join(","));
    Ok(())
}

impl Scenario {
    /// The long suite counts pauses of half a second. Beside other scenarios, on two slow cores,
    /// those are the machine's and not the store's.
    fn runs_alone(&self) -> bool {
        self.operator != Operator::Shared || (self.load && is_long())
    }

    fn selected(&self, names: &[&str]) -> impl Iterator<Item = &(&'static str, Action)> {
        let whole =
            names.contains(&self.name) || names.is_empty() && (is_long() || !self.long_only);
        self.steps
            .iter()
            .filter(move |(step, _)| whole || names.contains(step))
    }

    fn run(&self, store: &Store<'_>, names: &[&str]) -> Result<()> {
        store.create_namespace()?;
        policies::enforce(store, self.policies)?;
        if self.operator == Operator::Crashing {
            crashes::during(store, || self.run_steps(store, names))
        } else {
            self.run_steps(store, names)
        }
    }

    fn run_steps(&self, store: &Store<'_>, names: &[&str]) -> Result<()> {
        (self.create)(store).context("creating the store")?;
        let writer = self.load.then(|| Writer::start(store)).transpose()?;
        let mut interrupted = Vec::new();
        for (step, action) in self.selected(names) {
            let start = now();
            action(store).context(*step)?;
            let mut line = format!("{step:<18} {:>3} s", start.elapsed().as_secs());
            if let Some(writer) = &writer {
                let report = writer.report().context(*step)?;
                line += &format!("  {report}");
                // In a surge the writer's only connection may end with each of three members.
                let gaps_max = if *step == "surge" { 3 } else { 1 };
                if !report.is_within_bound(gaps_max) && !OUTAGES.contains(step) {
                    interrupted.push(step);
                }
            }
            store.say(&line);
        }
        writer.as_ref().map(Writer::verify).transpose()?;
        ensure!(
            interrupted.is_empty(),
            "writes paused too long or too often in {interrupted:?}"
        );
        Ok(())
    }
}
