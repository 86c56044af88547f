//! Asks the store for its members, and removes, adds and moves them.

use std::sync::atomic::{AtomicBool, Ordering};

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::wait::{eventually, wait_for};
use futures::future::join_all;

use super::oracle::Expect;
use super::world::{Machine, World};

impl World {
    /// A client of each running member that has the store's data.
    fn clients(&self) -> Vec<Client> {
        let is_in_store =
            |machine: &&Machine| machine.server.is_started() && machine.own_data.is_none();
        let mut machines: Vec<&Machine> = self.machines.iter().filter(is_in_store).collect();
        // A member that is not ready lets a request wait.
        machines.sort_by_key(|machine| machine.untouched_since.is_none());
        machines.into_iter().map(Machine::client).collect()
    }

    /// Sends a request to one member after another, until one answers.
    async fn ask<T, F>(&self, send: impl Fn(Client) -> F) -> T
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let mut clients = self.clients().into_iter().cycle();
        let attempt = || {
            let call = send(clients.next().unwrap());
            async { Ok(Some(call.await?)) }
        };
        wait_for("an accepted request", self.pace.patience, attempt)
            .await
            .unwrap()
    }

    /// Makes a change. `done` is part of the error which shows that an earlier attempt has taken
    /// effect.
    pub(super) async fn request<T, F>(&self, done: &str, send: impl Fn(Client) -> F)
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        self.ask(|client| async {
            match send(client).await {
                Err(status) if !status.message().contains(done) => Err(status),
                _ => Ok(()),
            }
        })
        .await;
    }

    pub(super) async fn members(&self) -> Vec<pb::Member> {
        let request = pb::MemberListRequest { linearizable: true };
        let list = self.ask(|mut client| async move { client.cluster.member_list(request).await });
        list.await.into_inner().members
    }

    /// The member that leads in the highest term, among those that have served.
    pub(super) async fn leader(&self) -> usize {
        let term_led_by = async |machine: &Machine| {
            machine.untouched_since?;
            let status = machine.client().status().await.ok()?;
            (status.leader == status.header?.member_id).then_some(status.raft_term)
        };
        eventually("a leader", || async {
            let terms = join_all(self.machines.iter().map(term_led_by)).await;
            let highest = *terms.iter().flatten().max()?;
            terms.iter().position(|term| *term == Some(highest))
        })
        .await
    }

    pub(super) async fn announce_address(&self, index: usize) {
        let machine = &self.machines[index];
        self.request("Peer URLs already exists", |mut client| async move {
            let request = pb::MemberUpdateRequest {
                id: machine.id,
                peer_ur_ls: vec![machine.server.peer_url()],
            };
            client.cluster.member_update(request).await
        })
        .await;
    }

    pub(super) async fn remove_id(&self, id: u64) {
        let is_first = &AtomicBool::new(true);
        self.request("member not found", |mut client| async move {
            let request = pb::MemberRemoveRequest { id };
            let is_first = is_first.swap(false, Ordering::Relaxed);
            let asked = client.status().await?.header.unwrap().member_id;
            let answer = client.cluster.member_remove(request).await;

            // The next attempt would find no such member, and so hide this error.
            let has_stopped = matches!(&answer, Err(status) if Error::Stopped.is(status));
            assert!(
                !(is_first && asked == id && has_stopped),
                "member {id:x} stopped instead of answering its own removal"
            );
            answer
        })
        .await;
    }

    /// Empties a machine, and removes the member at its address.
    pub(super) async fn remove(&mut self, index: usize) {
        self.machines[index].wipe();
        let url = self.machines[index].server.peer_url();
        for member in self.members().await {
            if member.peer_ur_ls.contains(&url) {
                self.remove_id(member.id).await;
            }
        }
    }

    pub(super) async fn add_unstarted(&mut self, index: usize) {
        self.machines[index].is_listed = true;
        let machine = &self.machines[index];
        self.request("Peer URLs already exists", |mut client| async move {
            let request = pb::MemberAddRequest {
                peer_ur_ls: vec![machine.server.peer_url()],
                is_learner: false,
            };
            client.cluster.member_add(request).await
        })
        .await;
    }

    /// Adds a member with an empty directory, and waits until it serves.
    pub(super) async fn add(&mut self, index: usize) {
        self.machines[index].wipe();
        self.add_unstarted(index).await;
        self.start(index, true);
        self.machines[index].expect = Expect::Serves;
        self.write_at(index, 1).await;
    }

    pub(super) async fn replace(&mut self, index: usize) {
        self.remove(index).await;
        self.add(index).await;
    }

    /// Starts a member that is now a cluster of one, and adds the others, which must be down.
    pub(super) async fn grow_from(&mut self, first: usize) {
        for (index, machine) in self.machines.iter_mut().enumerate() {
            machine.is_listed = index == first;
        }
        let machine = &mut self.machines[first];
        let alone = format!("--initial-cluster={}", machine.server.config().initial());
        machine.left_flags.push(alone);
        machine.own_data = None;
        machine.expect = Expect::Serves;
        self.start(first, false);

        for index in (0..self.machines.len()).filter(|index| *index != first) {
            self.add(index).await;
        }
    }
}
