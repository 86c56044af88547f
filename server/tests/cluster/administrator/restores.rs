//! Founds the cluster anew: from one backup, from different ones, or by forcing a member.

use ballast_api::authpb::UserAddOptions;
use ballast_api::etcdserverpb as pb;
use ballast_testkit::data::{IMPORT, RESTORE};
use ballast_testkit::process::SERVES_PEERS;
use pb::auth_client::AuthClient;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::lab;
use super::oracle::{Expect, MISMATCH, NO_LEADER, OTHER_CLUSTER};
use super::world::{Backup, Data, MANY_WRITES, World};

/// The one respect in which a restore differs from the one before.
#[derive(Clone, Copy, Debug)]
enum Difference {
    Writes,
    Bump,
    Lease,
    User,
}

const DIFFERENCES: [Difference; 4] = [
    Difference::Writes,
    Difference::Bump,
    Difference::Lease,
    Difference::User,
];

/// A backup, and what its restore adds to the revision.
#[derive(Clone)]
struct Origin {
    backup: Backup,
    bump: i64,
}

impl Origin {
    fn data(&self) -> Data {
        let mut data = self.backup.data.clone();
        data.revision += self.bump;
        data
    }
}

impl World {
    /// Empties all machines, and perhaps gives them new addresses.
    fn clear_machines(&mut self) {
        self.token += 1;
        let moves = self.random.random();
        for machine in &mut self.machines {
            machine.wipe();
            if moves {
                machine.change_peer_address();
            }
        }
    }

    /// Restores one backup on some machines. The others start empty.
    pub(super) async fn restore_one_backup(&mut self) {
        self.stop_writes().await;
        let backup = self.back_up(0, "backup.db").await;
        self.clear_machines();

        let mut restored = self.shuffled();
        restored.truncate(*[1, 1, 2, 3].choose(&mut self.random).unwrap());
        let command = *[RESTORE, IMPORT].choose(&mut self.random).unwrap();
        for &index in &restored {
            self.restore(index, command, &backup.file);
        }

        self.go_back_to(Data::default()).await;
        let order = self.shuffled();
        if !self.start_founders(&order, &restored).await {
            self.acknowledged.lock().keys.extend(backup.data.keys);
            return;
        }

        // This is the one exception: a majority that began empty stops for a founder with data.
        self.expect_of_all(Expect::Says(&[MISMATCH, OTHER_CLUSTER, NO_LEADER]));
        for &index in &order[..self.majority()] {
            self.machines[index].expect = Expect::Says(&[MISMATCH]);
        }
        for &index in &restored {
            self.set_apart(index, backup.data.clone());
        }
        let states = self.judge().await;
        self.end_the_stop_of_empty_founders(order[0], &restored, &states)
            .await;
    }

    /// Returns whether empty members could elect one of their own before a restored one was there.
    async fn start_founders(&mut self, order: &[usize], restored: &[usize]) -> bool {
        let mut can_elect = false;
        let first_restored = order.iter().position(|index| restored.contains(index));
        for (nth, &index) in order.iter().enumerate() {
            let joins = self.random.random();
            self.start(index, joins);

            let is_early = Some(nth) < first_restored;
            can_elect |= is_early && !joins;
            if Some(nth) == first_restored || (is_early && can_elect) {
                let server = &mut self.machines[index].server;
                server.wait_for_log(SERVES_PEERS).await.unwrap();
            }
            // The restored member is late, and the empty ones take writes.
            if is_early && can_elect && nth + 1 >= self.majority() {
                self.write_at(index, 1).await;
            }
        }
        can_elect && first_restored >= Some(self.majority())
    }

    /// Saves backups that all differ, and returns them in any order.
    async fn different_origins(&mut self, count: usize) -> Vec<Origin> {
        self.stop_writes().await;
        let backup = self.back_up(0, "0.db").await;
        let mut origins = vec![Origin { backup, bump: 0 }];

        for number in 1..count {
            let difference = *DIFFERENCES.choose(&mut self.random).unwrap();
            self.note(format!("  {number}.db differs by: {difference:?}"));
            let mut bump = origins[number - 1].bump;
            match difference {
                Difference::Writes => self.write_at(0, 10).await,
                Difference::Bump => bump += *[1, 1_000_000].choose(&mut self.random).unwrap(),
                Difference::Lease => self.grant_lease().await,
                Difference::User => self.add_user().await,
            }
            let backup = self.back_up(0, &format!("{number}.db")).await;
            origins.push(Origin { backup, bump });
        }
        origins.shuffle(&mut self.random);
        origins
    }

    pub(super) async fn grant_lease(&mut self) {
        let id = self.random.random_range(1..i64::MAX);
        self.request("already exists", |mut client| async move {
            client
                .lease
                .lease_grant(pb::LeaseGrantRequest { id, ttl: 3600 })
                .await
        })
        .await;
    }

    async fn add_user(&mut self) {
        let request = &pb::AuthUserAddRequest {
            name: format!("user-{}", self.random.random::<u32>()),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        self.request("already exists", |client| async move {
            AuthClient::new(client.channel)
                .user_add(request.clone())
                .await
        })
        .await;
    }

    /// The engine varies, because it is no part of the origin.
    fn restore_origin(&mut self, index: usize, origin: &Origin) {
        let engines = ["--storage-engine=redb", lab::OTHER_ENGINE];
        let bump = format!("--bump-revision={}", origin.bump);
        let engine = *engines.choose(&mut self.random).unwrap();
        let command = ["snapshot", "restore", &bump, engine];
        self.restore(index, &command, &origin.backup.file);
    }

    fn restore_without_majority(&mut self, index: usize, origin: &Origin) {
        self.restore_origin(index, origin);
        self.set_apart(index, origin.data());
        self.machines[index].expect = Expect::NeverServes(&[MISMATCH]);
    }

    /// A majority restores one backup, and the others another. Those may come late.
    pub(super) async fn restore_two_backups(&mut self) {
        let origins = self.different_origins(2).await;
        self.clear_machines();
        let order = self.shuffled();
        let (majority, minority) = order.split_at(self.majority());
        for &index in majority {
            self.restore_origin(index, &origins[0]);
        }
        for &index in minority {
            self.restore_without_majority(index, &origins[1]);
        }

        self.go_back_to(origins[0].data()).await;
        if self.random.random_ratio(2, 3) {
            self.start_majority_first(&order, MANY_WRITES).await;
            self.provoke_checks(majority, origins[0].data().revision)
                .await;
        } else {
            self.start_all();
        }

        // The verdict must outlast a restart of either side.
        if self.random.random_ratio(1, 3) {
            self.judge().await;
            let index = *order.choose(&mut self.random).unwrap();
            self.restart(index);
        }
    }

    /// A majority restores a backup under the old token. The others keep their data and their later
    /// term, and return while the majority has no leader.
    pub(super) async fn restore_majority_in_place(&mut self) {
        let order = self.shuffled();
        let (majority, others) = order.split_at(self.majority());
        self.stop_writes().await;
        let backup = self.back_up(0, "in-place.db").await;
        self.kill_all();
        self.start_all();
        self.write_at(0, 3 * MANY_WRITES).await;

        for &index in others {
            let held = self.machines[index].read().await;
            self.set_apart(index, held);
            self.machines[index].expect = Expect::NeverServes(&[MISMATCH]);
            self.machines[index].stop().await;
        }
        self.kill_all();

        self.go_back_to(backup.data.clone()).await;
        for &index in majority {
            self.machines[index].wipe();
            self.restore(index, RESTORE, &backup.file);
            self.start(index, false);
        }
        self.write_at(majority[0], MANY_WRITES).await;

        self.kill_all();
        for &index in others.iter().chain(majority) {
            self.start_either_way(index);
        }
        self.provoke_checks(majority, backup.data.revision).await;
    }

    /// No backup has a majority, so nobody may serve.
    pub(super) async fn restore_three_backups(&mut self) {
        let origins = self.different_origins(3).await;
        self.clear_machines();
        for index in 0..self.machines.len() {
            self.restore_without_majority(index, &origins[index % origins.len()]);
        }

        self.go_back_to(Data::default()).await;
        self.start_all();
        self.judge().await;
        let taken = self.acknowledged.lock().keys.clone();
        assert!(
            taken.is_empty(),
            "members without a majority took {taken:?}"
        );
    }

    /// Recovers with `--force-new-cluster`, and leaves the flag in that member's settings.
    pub(super) async fn force_and_leave_the_flag(&mut self) {
        let order = self.shuffled();
        let (forced, other) = (order[0], order[1]);
        let data = self.machines[forced].read().await;
        self.kill_all();
        self.go_back_to(data).await;
        self.machines[forced]
            .left_flags
            .push("--force-new-cluster".to_owned());
        self.grow_from(forced).await;
        self.judge().await;

        // A second forcing would lose this write.
        self.machines[forced].kill();
        self.write_at(other, 1).await;
        self.start_either_way(forced);
    }
}
