//! Tests what the operator does, and leaves undone, while the members' data differs.

use std::assert_matches;

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::{Kind, Side};
use ballast_api::supervision::{ExitReason, exit};
use ballast_operator::clock;
use ballast_operator::cluster::build::archive::build_archiver;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::plan::{Step, StopCause, plan};
use ballast_operator::cluster::view::{PodState, Presence, Response, Slot, View, Volume};
use ballast_operator::store::{Alarm, AlarmType, Member, MemberReport, Scheme};
use serde_json::{Value, json};

use crate::support::world::{BACKUPS, World};
use crate::support::{desired_with, healthy, report};

type Change = fn(&mut View);

fn id(number: u32) -> MemberId {
    MemberId(u64::from(number) + 1)
}

/// The member `sample-<wrong>` lacks writes that `sample-<other>` has.
pub(crate) fn lower(wrong: u32, other: u32) -> Mismatch {
    let side = |number, revision, keys| Side {
        member_id: id(number).0,
        name: format!("sample-{number}"),
        revision,
        keys,
        ..Side::default()
    };
    Mismatch {
        log_index: 9,
        wrong: Some(side(wrong, 3, 2)),
        other: Some(side(other, 700, 500)),
        ..Mismatch::default()
    }
}

/// A majority with `sample-<other>` has another history than `sample-<wrong>`.
pub(crate) fn outvoted(wrong: u32, other: u32) -> Mismatch {
    Mismatch {
        kind: Kind::History.into(),
        by_majority: true,
        evidence: "entry 9 differs".to_owned(),
        ..lower(wrong, other)
    }
}

fn content(wrong: u32, other: u32, undecided: bool) -> Mismatch {
    Mismatch {
        kind: Kind::Content.into(),
        undecided,
        ..lower(wrong, other)
    }
}

/// Adds the member's end of these mismatches to its report.
pub(crate) fn with_mismatches(mut report: MemberReport, all: &[Mismatch]) -> MemberReport {
    let id = report.id;
    let is_own = |side: &Option<Side>| side.as_ref().unwrap().member_id == id.0;
    for mismatch in all {
        report.stopped |= is_own(&mismatch.wrong) && !mismatch.undecided;
        if is_own(&mismatch.wrong) || is_own(&mismatch.other) {
            report.mismatches.push(mismatch.clone());
        }
    }
    report
}

/// Three members that `sample-2` leads, and that report these mismatches.
fn store(spec: Value, mismatches: &[Mismatch]) -> View {
    let mut view = healthy(&desired_with(spec));
    let first = view.slots[&Ordinal::FIRST].clone();
    let mut members = Vec::new();
    for number in 0..3 {
        let (ordinal, mut slot) = (Ordinal(number), first.clone());
        let claim = view.desired.volume_name(ordinal, 1);
        let volume = slot.volume.as_mut().unwrap();
        (volume.name, volume.ordinal) = (claim.clone(), ordinal);
        volume.marks.member_id = Some(id(number));

        let report = with_mismatches(report().of_member(id(number), Some(id(2))), mismatches);
        let pod = slot.pod.as_mut().unwrap();
        pod.claim = claim;
        if report.stopped {
            pod.state = PodState::NotReady;
        }

        (slot.ordinal, slot.response) = (ordinal, Response::Report(report));
        view.slots.insert(ordinal, slot);
        members.push(Member {
            id: id(number),
            peer_url: view.desired.peer_url(ordinal, Scheme::Http),
            learner: false,
        });
    }
    view.set_group(Some(report().of_group(members, Some(id(2)))));
    view
}

/// Only `sample-2` has all writes.
fn lower_majority(spec: Value) -> View {
    store(spec, &[lower(0, 2), lower(1, 2)])
}

fn three() -> Value {
    json!({ "replicas": 3 })
}

fn slot(view: &mut View, number: u32) -> &mut Slot {
    view.slot_mut(Ordinal(number))
}

fn volume(view: &mut View, number: u32) -> &mut Volume {
    slot(view, number).volume.as_mut().unwrap()
}

fn lead(view: &mut View, number: u32) {
    view.group.as_mut().unwrap().leader = Some(id(number));
}

/// Lets the higher member exit with this status, so that only the lower ones report.
fn fail(view: &mut View, exit_status: u8) {
    let higher = slot(view, 2);
    (higher.response, higher.healthy) = (Response::Failed("refused".into()), false);
    higher.pod.as_mut().unwrap().state = PodState::Failing {
        exit_status: Some(exit_status),
        message: String::new(),
    };
    lead(view, 0);
}

/// Lets the wrong members serve, as under `--data-mismatch-action=warn`.
fn only_warn(view: &mut View) {
    for slot in view.slots.values_mut() {
        slot.pod.as_mut().unwrap().state = PodState::Ready;
        if let Response::Report(report) = &mut slot.response {
            report.stopped = false;
        }
    }
}

fn actions(view: &View) -> Vec<Step> {
    let pending = plan(view, &[]).pending;
    pending.into_iter().filter(Step::is_action).collect()
}

fn message(view: &View) -> String {
    let first = plan(view, &[]).pending.remove(0);
    assert_eq!(first.name(), "DataMismatch");
    first.message(&view.desired)
}

#[test]
fn nothing_is_removed_or_restarted_unasked_while_revisions_differ() {
    let cases: [(&str, u32, Change); 10] = [
        ("nothing else is wrong", 3, |_| {}),
        ("damaged", 3, |view| fail(view, exit::DAMAGED)),
        ("rolled back", 3, |view| fail(view, exit::DATA_LOST)),
        ("stranded", 3, |view| {
            fail(view, 1);
            slot(view, 2).pod.as_mut().unwrap().state = PodState::NotReady;
            volume(view, 2).stranded_since = Some(0);
        }),
        ("named by CORRUPT", 3, |view| {
            view.group.as_mut().unwrap().alarms.push(Alarm {
                member: Some(id(2)),
                kind: AlarmType::Corrupt,
            });
        }),
        ("surplus and down", 2, |view| fail(view, 101)),
        ("surplus", 1, only_warn),
        ("outdated", 3, |view| {
            only_warn(view);
            view.inputs = "newer".to_owned();
        }),
        ("only the lower side could fill a learner", 5, |view| {
            fail(view, 101);
        }),
        ("a former claim", 3, |view| {
            let mut former = volume(view, 2).clone();
            former.marks.member_id = Some(id(7));
            former.name = "former".to_owned();
            slot(view, 2).former.push(former);
        }),
    ];
    for (name, replicas, change) in cases {
        let mut view = lower_majority(json!({ "replicas": replicas }));
        change(&mut view);
        assert_eq!(actions(&view), [], "{name}");
        assert!(message(&view).contains("may hold the only copy"), "{name}");
    }
}

#[test]
fn requests_are_carried_out_while_revisions_differ() {
    let remove = |number| Step::RemoveMember(Ordinal(number), "its replacement was requested");
    let cases: [(Change, Step); 4] = [
        (|view| volume(view, 0).replace_requested = true, remove(0)),
        (|view| volume(view, 2).replace_requested = true, remove(2)),
        (
            |view| {
                lead(view, 0);
                volume(view, 0).replace_requested = true;
            },
            Step::MoveLeader(Ordinal(2)),
        ),
        (
            |view| slot(view, 1).pod.as_mut().unwrap().requests.restart = true,
            Step::DeletePod(Ordinal(1), StopCause::OutOfDate),
        ),
    ];
    for (change, want) in cases {
        let mut view = lower_majority(three());
        change(&mut view);
        assert_eq!(actions(&view), [want]);
    }
}

#[test]
fn a_new_member_is_filled_only_by_a_leader_with_the_right_data() {
    let mut view = lower_majority(json!({ "replicas": 5 }));
    assert_eq!(plan(&view, &[]).step.name(), "CreateVolume");

    lead(&mut view, 0);
    assert_eq!(actions(&view), [Step::MoveLeader(Ordinal(2))]);
}

#[test]
fn no_member_is_added_while_no_content_has_a_majority() {
    // The new member would be a copy of the leader, and outvote the other side with it.
    let view = store(json!({ "replicas": 5 }), &[content(0, 2, true)]);
    assert_eq!(actions(&view), []);
}

#[test]
fn the_advice_names_both_sides_and_keeps_the_data_first() {
    let mut view = lower_majority(three());
    assert_eq!(
        message(&view),
        "sample-0 lacks writes that sample-2 has: at log index 9 they had revisions 3 and 700, and \
         when that was found, 2 and 500 keys; sample-1 lacks writes that sample-2 has: at log \
         index 9 they had revisions 3 and 700, and when that was found, 2 and 500 keys; sample-2 \
         may hold the only copy of the data: save it with `kubectl \
         ballast backup sample`, then run `kubectl ballast replace sample sample-0` and then \
         `kubectl ballast replace sample sample-1`; replacing sample-2 instead loses those \
         writes; until then the operator repairs, removes and updates no member by itself"
    );

    fail(&mut view, exit::DAMAGED);
    assert!(message(&view).contains("`kubectl ballast recover sample`"));
    for step in plan(&view, &[]).pending {
        let text = step.message(&view.desired);
        assert!(!text.contains("replace sample sample-2"), "{text}");
    }
}

#[test]
fn other_content_is_repaired_only_if_a_majority_has_decided() {
    let manual = json!({ "replicas": 3, "repair": { "mode": "Manual" } });
    let remove = Step::RemoveMember(Ordinal(0), "its data differs from the majority's");
    for (spec, mismatches, want) in [
        (three(), vec![content(0, 1, false)], vec![remove]),
        (manual, vec![content(0, 1, false)], vec![]),
        (three(), vec![content(0, 1, true)], vec![]),
        (three(), vec![content(0, 1, false), lower(1, 2)], vec![]),
    ] {
        let view = store(spec, &mismatches);
        assert_eq!(actions(&view), want, "{mismatches:?}");
        assert!(message(&view).contains("`kubectl ballast "));
    }
}

/// The commands that the waits name.
fn commands(view: &View) -> Vec<String> {
    let pending = plan(view, &[]).pending;
    let text: String = pending
        .iter()
        .map(|step| step.message(&view.desired))
        .collect();
    let quoted = text
        .split('`')
        .filter_map(|part| part.strip_prefix("kubectl ballast "));
    quoted.map(str::to_owned).collect()
}

fn exit_with(view: &mut View, number: u32, exit_status: u8) {
    let member = slot(view, number);
    (member.response, member.healthy) = (Response::Failed("refused".into()), false);
    let pod = member.pod.as_mut().unwrap();
    pod.started_at = None;
    pod.state = PodState::Failing {
        exit_status: Some(exit_status),
        message: String::new(),
    };
}

#[test]
fn only_the_commands_that_keep_an_outvoted_members_data_are_advised() {
    let mut view = store(three(), &[outvoted(0, 1), outvoted(0, 2)]);
    slot(&mut view, 0).healthy = false;
    assert_eq!(actions(&view), []);
    assert_eq!(
        commands(&view),
        [
            "backup sample --member sample-0",
            "backup sample --member sample-1",
            "recover sample",
            "status sample"
        ]
    );

    exit_with(&mut view, 0, exit::DAMAGED);
    assert_eq!(actions(&view), []);
    assert_eq!(
        commands(&view),
        ["backup sample --member sample-1", "status sample"]
    );
}

#[test]
fn no_side_is_preferred_while_no_history_has_a_majority() {
    let undecided = Mismatch {
        undecided: true,
        by_majority: false,
        ..outvoted(0, 1)
    };
    let view = store(json!({ "replicas": 5 }), &[undecided]);
    assert_eq!(actions(&view), []);
    assert_eq!(commands(&view), ["status sample"]);
}

#[test]
fn an_outvoted_member_is_saved_when_its_claim_is_deleted() {
    let mut view = store(three(), &[outvoted(0, 2)]);
    volume(&mut view, 0).presence = Presence::Terminating;
    let actions = actions(&view);
    assert_matches!(
        actions[..],
        [Step::SaveSurvivor {
            ordinal: Ordinal(0),
            ..
        }],
        "{actions:?}"
    );
}

fn set_back(view: &mut View, number: u32, exit_status: u8) {
    exit_with(view, number, exit_status);
    slot(view, number).pod.as_mut().unwrap().exit_reason = Some(ExitReason::SetBack);
}

#[test]
fn a_rolled_back_member_is_replaced_only_with_proof_and_a_majority_is_recovered() {
    let mut view = store(three(), &[]);
    let is_removed = |view: &View| actions(view).iter().any(Step::changes_group);
    set_back(&mut view, 0, 1);
    assert!(!is_removed(&view));
    set_back(&mut view, 0, exit::DATA_LOST);
    assert!(is_removed(&view));

    set_back(&mut view, 1, exit::DATA_LOST);
    exit_with(&mut view, 2, exit::DAMAGED);
    view.group = None;
    let mut commands = commands(&view);
    commands.dedup();
    assert_eq!(commands, ["recover sample"]);
}

#[test]
fn a_mismatch_with_a_removed_member_is_ignored() {
    assert_eq!(plan(&store(three(), &[lower(7, 2)]), &[]).step, Step::Idle);
}

#[test]
fn the_higher_side_is_saved_when_its_claim_is_deleted() {
    let mut view = lower_majority(three());
    volume(&mut view, 2).presence = Presence::Terminating;
    let actions = actions(&view);
    assert_matches!(
        actions[..],
        [Step::CreateSafetyBackup { .. }],
        "{actions:?}"
    );
}

#[test]
fn the_archiver_reads_no_wrong_member() {
    let mut spec = crate::archive::spec(json!({}));
    spec["replicas"] = json!(3);
    let view = lower_majority(spec);
    let pod = json!(build_archiver(&view, view.desired.archive().unwrap())).to_string();
    let is_read = [":23790", ":23791", ":23792"].map(|port| pod.contains(port));
    assert_eq!(is_read, [false, false, true]);
}

#[tokio::test]
async fn a_store_that_is_degraded_already_gets_an_event_and_records_the_sides() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "fenced": ["nobody"] }));
    world.settle().await;
    assert_eq!(world.status_and_reason("Degraded"), "True InvalidSpec");

    world.store.state().mismatches = vec![lower(0, 2), lower(1, 2)];
    world.settle().await;
    assert_eq!(world.status_and_reason("Degraded"), "True DataMismatch");
    assert!(world.event_reasons().contains(&"DataMismatch".to_owned()));
    let sides =
        || [0, 1, 2].map(|index| world.cluster()["status"]["members"][index]["mismatch"].clone());
    assert_eq!(sides(), ["Lower", "Lower", "Higher"]);

    // A recovery needs the sides when no member answers any more.
    world.store.set_report(None);
    world.settle().await;
    assert_eq!(sides(), ["Lower", "Lower", "Higher"]);
}

#[tokio::test]
async fn a_backup_reads_the_higher_side_although_the_lower_one_is_ready() {
    let storage = json!({ "pvc": { "size": "2Gi" } });
    let world = World::replicated(json!({ "backup": { "storage": storage } })).await;
    world.store.state().mismatches = vec![lower(1, 0), lower(2, 0)];
    world.store.state().only_warns = true;
    world.settle().await;

    let backup = json!({
        "apiVersion": "ballast.dev/v1alpha1",
        "kind": "StoreBackup",
        "metadata": { "name": "by-hand", "creationTimestamp": clock::now().0.to_string() },
        "spec": { "clusterRef": { "name": "sample" } },
    });
    world.kube.put(BACKUPS, backup);
    world.settle_backup("by-hand").await;
    let backup = world.kube.get(BACKUPS, "by-hand").unwrap();
    assert_eq!(backup["status"]["member"], "sample-0", "{backup}");
}
