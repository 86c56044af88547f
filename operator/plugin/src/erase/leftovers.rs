//! Finds what a deleted store has left in its namespace, decides what stays, and shows it.

use std::collections::BTreeSet;

use ballast_operator_core::cluster::build::MANAGED_BY_LABEL;
use ballast_operator_core::cluster::build::backup_file::BackupFile;
use ballast_operator_core::cluster::build::volume::requested_bytes;
use ballast_operator_core::cluster::desired::names::{ordinal_of, parse_volume_name};
use ballast_operator_core::crd::StoreBackup;
use ballast_operator_core::crd::labels::{CLUSTER_LABEL, CLUSTER_UID_LABEL};
use ballast_operator_core::objects::{Kind, MANAGER, has_label};
use ballast_operator_core::quantity::human;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kube::ResourceExt;
use serde::Serialize;
use serde_json::json;

use super::folders::Folder;
use super::users::Users;
use crate::output::{Output, table};
use crate::session::Session;

/// Something that a store has left.
pub(super) struct Left<T> {
    pub item: T,
    /// Why it is not erased.
    pub kept: Option<String>,
}

/// All that the stores of one name have left.
#[derive(Default)]
pub(super) struct Leftovers {
    pub store: String,
    pub claims: Vec<Left<PersistentVolumeClaim>>,
    pub secrets: Vec<Left<Secret>>,
    pub backups: Vec<Left<StoreBackup>>,
    pub folders: Vec<Left<Folder>>,
    /// Why a bucket or a kind of object is missing from these lists.
    pub unreadable: Vec<String>,
    /// What else the user should know, as whole sentences.
    pub remarks: Vec<String>,
}

/// A line of the table.
#[derive(Serialize)]
struct Row {
    kind: &'static str,
    name: String,
    contents: String,
    kept: Option<String>,
}

/// The items that are not kept.
pub(super) fn to_erase<T>(all: &[Left<T>]) -> impl Iterator<Item = &T> {
    let unkept = all.iter().filter(|left| left.kept.is_none());
    unkept.map(|left| &left.item)
}

/// Keeps each further item for which there is a reason.
pub(super) fn keep<T>(all: &mut [Left<T>], reason: impl Fn(&T) -> Option<String>) {
    for left in all.iter_mut().filter(|left| left.kept.is_none()) {
        left.kept = reason(&left.item);
    }
}

pub(super) fn file_of(backup: &StoreBackup) -> Option<BackupFile> {
    BackupFile::recorded(backup.status.as_ref()?)
}

impl Leftovers {
    pub(super) async fn find(session: &Session<'_>, store: &str) -> Self {
        let mut left = Self {
            store: store.to_owned(),
            ..Self::default()
        };
        let labelled = format!("{CLUSTER_LABEL}={store}");

        left.claims = left.list(session, &labelled).await;
        keep(&mut left.claims, |claim| {
            reason_against(claim, store, is_claim_name)
        });
        left.secrets = left.list(session, &labelled).await;
        keep(&mut left.secrets, |secret| {
            reason_against(secret, store, is_secret_name)
        });

        // A StoreBackup has its label only once the operator has seen it.
        left.backups = left.list(session, "").await;
        left.backups
            .retain(|backup| backup.item.spec.cluster_ref.name == store);

        for claim in to_erase(&left.claims) {
            left.remarks.extend(retained_volume(session, claim).await);
        }
        left
    }

    async fn list<K: Kind>(&mut self, session: &Session<'_>, selector: &str) -> Vec<Left<K>> {
        let listed = session.objects.list::<K>(selector).await;
        let items = listed.unwrap_or_else(|error| {
            self.unreadable.push(error.to_string());
            Vec::new()
        });
        let unjudged = |item| Left { item, kept: None };
        items.into_iter().map(unjudged).collect()
    }

    /// The UIDs of the StoreClusters that are known to have lived in this Kubernetes.
    pub(super) fn recorded_uids(&self) -> BTreeSet<String> {
        let of_claims = to_erase(&self.claims).map(ResourceExt::labels);
        let of_secrets = to_erase(&self.secrets).map(ResourceExt::labels);
        let labelled = (of_claims.chain(of_secrets)).filter_map(|all| all.get(CLUSTER_UID_LABEL));

        // A StoreBackup that was handed back may be that of a store in another Kubernetes.
        let backed_up = (self.backups.iter())
            .filter_map(|backup| backup.item.status.as_ref())
            .filter(|status| !status.handed_back)
            .filter_map(|status| status.cluster_uid.as_ref());
        labelled.chain(backed_up).cloned().collect()
    }

    /// Keeps what somebody uses, and the StoreBackups whose files stay.
    pub(super) fn spare(&mut self, users: &Users) {
        keep(&mut self.claims, |claim| users.of_object(claim));
        keep(&mut self.secrets, |secret| users.of_object(secret));
        keep(&mut self.folders, |folder| users.of_folder(folder));

        let mut backups = std::mem::take(&mut self.backups);
        keep(&mut backups, |backup| {
            (users.of_object(backup)).or_else(|| self.reason_for_file_to_stay(backup))
        });
        self.backups = backups;
    }

    fn reason_for_file_to_stay(&self, backup: &StoreBackup) -> Option<String> {
        let file = file_of(backup)?;
        if let BackupFile::Claim(location) = &file {
            // The operator removes a file only through the object that wrote it.
            let is_handed_back = backup.status.as_ref()?.handed_back;
            return (is_handed_back && !self.erases_claim(&location.claim_name))
                .then(|| "it was handed back, and did not write its file".to_owned());
        }

        let mut kept = self.folders.iter().filter(|folder| folder.kept.is_some());
        kept.any(|folder| file.uri().starts_with(&format!("{}/", folder.item.uri)))
            .then(|| "its folder is kept".to_owned())
    }

    fn erases_claim(&self, name: &str) -> bool {
        to_erase(&self.claims).any(|claim| claim.name_any() == name)
    }

    pub(super) fn has_anything_to_erase(&self) -> bool {
        self.rows().iter().any(|row| row.kept.is_none())
    }

    fn rows(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        let mut add = |kind, name, contents: Option<String>, kept: &Option<String>| {
            rows.push(Row {
                kind,
                name,
                contents: contents.unwrap_or_default(),
                kept: kept.clone(),
            });
        };

        for Left { item, kept } in &self.claims {
            let size = requested_bytes(item).map(human);
            add("PersistentVolumeClaim", item.name_any(), size, kept);
        }
        for Left { item, kept } in &self.secrets {
            add("Secret", item.name_any(), None, kept);
        }
        for Left { item, kept } in &self.backups {
            let time = item.data_time().map(|time| format!("data of {}", time.0));
            add("StoreBackup", item.name_any(), time, kept);
        }
        for Left { item, kept } in &self.folders {
            add("Folder", item.uri.clone(), Some(item.contents()), kept);
        }
        rows
    }

    /// The table and the remarks. `fate` stands beside each item that is not kept.
    pub(super) fn describe(&self, session: &Session<'_>, fate: &str) -> String {
        let rows = self.rows();
        let mut lines = vec![if rows.is_empty() {
            format!("Nothing was found of {}.", session.describe(&self.store))
        } else {
            let cells = |row: Row| {
                let fate = (row.kept).map_or_else(|| fate.to_owned(), |why| format!("KEPT: {why}"));
                [row.kind.to_owned(), row.name, row.contents, fate]
            };
            let header = ["KIND", "NAME", "CONTENTS", "STATE"];
            table(header, rows.into_iter().map(cells))
        }];

        let unreadable = self.unreadable.iter();
        lines.extend(unreadable.map(|why| format!("NOT SEEN: {why}")));
        lines.extend(self.all_remarks(session));
        lines.join("\n")
    }

    fn all_remarks(&self, session: &Session<'_>) -> Vec<String> {
        let kept = self.folders.iter().filter(|folder| folder.kept.is_some());
        let commands = kept.map(|folder| {
            session.scoped(&format!(
                "Once no store needs the kept folder, erase it with `kubectl ballast erase {} \
                 --from {}{}`.",
                self.store,
                folder.item.uri,
                folder.item.bucket_flags()
            ))
        });
        self.remarks.iter().cloned().chain(commands).collect()
    }

    pub(super) fn output(&self, session: &Session<'_>, fate: &str) -> Output {
        let data = json!({
            "items": self.rows(),
            "unreadable": self.unreadable,
            "remarks": self.all_remarks(session),
        });
        Output::new(self.describe(session, fate), data)
    }
}

/// Why an object with the store's label is not the store's alone. A user's copy has the labels of
/// its original, but another name.
fn reason_against<K: Kind>(
    object: &K,
    store: &str,
    is_operators_name: fn(&str, &str) -> bool,
) -> Option<String> {
    if !has_label(object, MANAGED_BY_LABEL, MANAGER)
        || !is_operators_name(store, &object.name_any())
    {
        return Some("the operator did not make it".to_owned());
    }

    let mut owners = object.owner_references().iter();
    let other = owners.find(|owner| owner.kind != "StoreCluster" || owner.name != store)?;
    Some(format!("{} {} owns it", other.kind, other.name))
}

fn is_claim_name(store: &str, name: &str) -> bool {
    parse_volume_name(store, name).is_some() || name.strip_prefix(store) == Some("-backup")
}

fn is_secret_name(store: &str, name: &str) -> bool {
    let member = name.strip_suffix("-tls");
    match name.strip_prefix(store) {
        Some("-ca" | "-client" | "-operator-tls" | "-backup-tls") => true,
        Some(rest) if rest.starts_with("-client-") => true,
        _ => member.is_some_and(|member| ordinal_of(store, member).is_some()),
    }
}

/// A remark if the claim's data outlives it. None also if the user may not read volumes.
async fn retained_volume(session: &Session<'_>, claim: &PersistentVolumeClaim) -> Option<String> {
    let name = claim.spec.as_ref()?.volume_name.as_ref()?;
    let volume = session.objects.volume(name).await?;
    let policy = volume.spec?.persistent_volume_reclaim_policy?;
    (policy == "Retain").then(|| {
        format!(
            "The PersistentVolume {name} has the reclaim policy Retain, so the data of {} stays on \
             its disk until an administrator deletes that disk.",
            claim.name_any()
        )
    })
}
