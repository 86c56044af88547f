//! Runs a mirror and its cut-over in a pod of the operator, which no person watches.
//!
//! Promises: the process succeeds only if the directory is cut over, now or earlier. After a
//! failure it stays up, so that `/state` can say why, and keeps trying to lift its alarm. It never
//! copies a source that another cut-over has fenced, or one that stores its own StoreCluster.

use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Result, bail};
use ballast_api::mvccpb::KeyValue;
use ballast_storage::bolt::{BoltFile, etcd};
use ballast_text::mirror::Phase;
use prost::Message as _;
use tokio::time::sleep;

use super::session::Mirror;
use super::{Inward, switched};
use crate::client::ClientError;
use crate::migrate::mirror::cutover::Cutover;
use crate::migrate::mirror::journal::Journal;
use crate::migrate::mirror::{Options, RETRY_INTERVAL, Report};
use crate::offline::target::Target;
use crate::signals;

/// After a refusal by the source, which a person may cure there.
const REFUSAL_PAUSE: Duration = Duration::from_secs(30);
/// How kube-apiserver begins a value that it has encrypted.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// A StoreCluster, written as `NAMESPACE/NAME/UID`.
#[derive(Clone, Debug)]
pub(crate) struct Owner {
    /// The end of its key, behind any `--etcd-prefix`.
    key: String,
    uid: String,
}

impl FromStr for Owner {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.rsplit_once('/') {
            Some((name, uid)) if name.contains('/') && !uid.is_empty() => Ok(Self {
                key: format!("/ballast.dev/storeclusters/{name}"),
                uid: uid.to_owned(),
            }),
            _ => Err("must be NAMESPACE/NAME/UID"),
        }
    }
}

impl Owner {
    /// The fence would stop the API server through which the operator starts the new store.
    pub(super) fn refuse_own_store(&self, snapshot: &BoltFile) -> Result<()> {
        let uid = self.uid.as_bytes();
        for entry in snapshot.scan(etcd::KEY)? {
            let KeyValue { key, value, .. } = KeyValue::decode(entry?.1)?;
            if key.ends_with(self.key.as_bytes())
                && (value.starts_with(ENCRYPTED) || value.windows(uid.len()).any(|it| it == uid))
            {
                bail!(
                    "the source stores this StoreCluster, and so the operator's own API server: \
                     move it with `ballast mirror` or `ballast move`, and delete this StoreCluster"
                );
            }
        }
        Ok(())
    }
}

impl Inward<'_> {
    /// Follows the source until a signal, which is an error.
    pub(crate) async fn run_for_owner(self, data_dir: &Path, interval: Duration) -> Result<()> {
        if self.has_switched(data_dir)? {
            return Ok(());
        }
        let stop = signals::stop_signal()?;
        let mut mirror = Mirror::open(data_dir, self)?;
        if mirror.journal().is_fenced()? {
            let why = "the source refuses writes until it has a quorum again: start its members";
            self.monitor.fail(why.to_owned());
        }
        let follow = async {
            loop {
                let error = self.follow_and_reconnect(&mut mirror, interval).await;
                self.report_failure(&error);
                if !error.is::<ClientError>() {
                    std::future::pending::<()>().await;
                }
                sleep(REFUSAL_PAUSE).await;
            }
        };
        tokio::select! {
            () = follow => {}
            () = stop => {}
        }
        mirror.close()?;
        bail!("stopped before a cut-over")
    }

    pub(crate) async fn cut_over_for_owner(self, target: &Target, options: &Options) -> Result<()> {
        if self.has_switched(&target.data_dir)? {
            return Ok(());
        }
        let stop = signals::stop_signal()?;
        let mut copy = self.open_copy(target)?;
        let folder = copy.mirror.staging.path().to_owned();
        let journal = Journal::new(&folder);
        let mut cutover = Cutover::new(folder, self.endpoints, options, self.monitor);
        let Err(error) = cutover.run(&mut copy).await else {
            return copy.publish().map(drop);
        };
        self.report_failure(&error);
        let lift = async {
            while journal.is_fenced()? {
                sleep(RETRY_INTERVAL).await;
                let why = "the cut-over failed, and its alarm is disarmed now";
                if cutover
                    .withdraw(&copy.mirror.report, why.into())
                    .await
                    .is_ok()
                {
                    self.monitor.fail(why.into());
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            failed = lift => failed,
            () = stop => Err(error),
        }
    }

    fn has_switched(self, data_dir: &Path) -> Result<bool> {
        let Some(seal) = switched(data_dir)? else {
            return Ok(false);
        };
        self.monitor.show(&Report::find(data_dir)?);
        self.monitor.enter(Phase::Switched);
        self.monitor.update(|state| state.revision = seal.revision);
        Ok(true)
    }

    fn report_failure(self, error: &anyhow::Error) {
        let error = format!("{error:#}");
        tracing::error!(error, "the mirror has failed");
        self.monitor.fail(error);
    }
}
