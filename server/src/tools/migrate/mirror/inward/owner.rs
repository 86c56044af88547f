//! Runs a mirror and its cut-over in a pod of the operator, which no person watches.
//!
//! Promises: the process succeeds only if the directory is cut over, now or earlier. After a
//! failure it stays up, so that `/state` can say why, and keeps trying to lift its alarm. It never
//! copies a source that another cut-over has fenced, or one that stores its own StoreCluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use ballast_text::mirror::Phase;
use tokio::time::sleep;

use super::session::Mirror;
use super::{Inward, switched};
use crate::consensus::client::ClientError;
use crate::runtime::signals;
use crate::tools::migrate::mirror::cutover::Cutover;
use crate::tools::migrate::mirror::journal::Journal;
use crate::tools::migrate::mirror::{Options, RETRY_INTERVAL, Report};
use crate::tools::offline::target::Target;

/// After a refusal by the source, which a person may cure there.
const REFUSAL_PAUSE: Duration = Duration::from_secs(30);

impl Inward<'_> {
    /// Follows the source until a signal, which is an error.
    pub(crate) async fn run_for_owner(self, data_dir: &Path, interval: Duration) -> Result<()> {
        if self.has_switched(data_dir)? {
            return Ok(());
        }
        let stop = signals::stop_signal()?;
        let mut mirror = Mirror::open(data_dir, self)?;
        if mirror.journal().is_blocked()? {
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
            while journal.is_blocked()? {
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
