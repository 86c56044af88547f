//! Tests that a cut-over finds a link that its new member would lack, before it blocks writes.

use ballast_api::etcdserverpb::MemberUpdateRequest;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::eventually;

use super::successor::PROGRAM;
use super::world::{Direction, Move};
use crate::authority::Authority;
use crate::broken_links::{flags_of_another_address, peer_flags, start_with_tls};

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_port_that_is_closed_to_this_machine_is_refused_unless_its_member_is_down() {
    let mut world = Move::start(Direction::Inward, 3).await;
    world.run_mirror().await;
    let closed = local_url(free_port());

    // The third member goes on serving, because its peers keep its previous URL.
    let request = MemberUpdateRequest {
        id: world.source.members[2].id().await,
        peer_ur_ls: vec![closed.clone()],
    };
    eventually("the update of the peer URL", || async {
        let mut client = world.source.members[0].cluster();
        client.member_update(request.clone()).await.ok()
    })
    .await;

    let cause = format!("m1 cannot connect to m3: {closed}: Connection refused");
    let cutover = world.spawn_cutover(&world.endpoints(), &[]);
    let output = cutover.fails_with(&cause).await;
    assert!(!output.contains("refuses writes"), "{output}");

    let skipping = world.spawn_cutover(&world.endpoints(), &["--dry-run", "--skip-rehearsal"]);
    let output = skipping.succeeds().await;
    assert!(output.contains("not checked, because of"), "{output}");

    world.source.stop(2).await;
    world.source.members[0].put_eventually("k", "v").await;
    let plan = world.spawn_cutover(&world.endpoints(), &["--dry-run", "--stopped=m3"]);
    let output = plan.succeeds().await;
    let result = "m1 can connect to m2; not checked: the link to m3, which seems to be down";
    assert!(output.contains(result), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_would_connect_from_an_address_in_no_certificate_is_refused() {
    let authority = Authority::new();
    let world = Move::of_source(Direction::Inward, start_with_tls(&authority).await).await;
    world.run_mirror().await;

    let sound = format!(
        "--server-command={PROGRAM} {} --data-dir={} --listen-peer-urls={} \
         --listen-client-urls={client_url} --advertise-client-urls={client_url} {}",
        world.member_flags().join(" "),
        world.copy_dir().display(),
        world.target.members[0].peer_url(),
        peer_flags(&authority).join(" "),
        client_url = world.source.members[0].client_url(),
    );
    let moved = format!("{sound} {}", flags_of_another_address(&authority).join(" "));

    let cutover = world.spawn_cutover(&world.endpoints(), &[&moved]);
    let output = cutover.fails_with("m1 cannot connect to m2").await;
    for words in ["from 127.0.0.1", "SetMemberLocalAddr=true to m1's"] {
        assert!(output.contains(words), "{output}");
    }
    assert!(!output.contains("refuses writes"), "{output}");

    let plan = world.spawn_cutover(&world.endpoints(), &[&sound, "--dry-run"]);
    let output = plan.succeeds().await;
    let result = "m1 can connect to m2, m3; not checked: whether m2, m3 can connect to";
    assert!(output.contains(result), "{output}");
}
