//! Runs a mirror and its cut-over in a pod of the operator, which no person watches.
//!
//! The operator takes the pod's success to mean that the move is decided.
//!
//! Promises: the process succeeds only if the directory is cut over, now or earlier. After a
//! failure it stays up, so that `/state` can say why, and keeps trying to lift its write block. It
//! never copies a source that another cut-over has blocked, or one that stores its own
//! StoreCluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use ballast_text::mirror::Phase;
use tokio::time::sleep;

use super::session::Mirror;
use super::{Inward, switched_inward};
use crate::client::ClientError;
use crate::runtime::signals;
use crate::tools::migrate::mirror::cutover::Cutover;
use crate::tools::migrate::mirror::{Options, RETRY_INTERVAL, Report};
use crate::tools::offline::target::Target;

/// The pause before the mirror tries again after the source has refused it.
const REFUSAL_PAUSE: Duration = Duration::from_secs(30);

impl Inward<'_> {
    /// Follows the source until a signal. The signal is an error, because nothing is cut over then.
    pub(crate) async fn run_for_owner(
        self,
        data_dir: &Path,
        check_interval: Duration,
    ) -> Result<()> {
        // This pod replaces that of a cut-over when a person aborts. An abort that comes after the
        // decision is too late, and the move goes forward.
        if self.show_if_switched(data_dir)? {
            return Ok(());
        }

        self.announce_rehearsal();
        let signal = signals::stop_signal()?;
        let mut mirror = Mirror::open(data_dir, self)?;
        // Following the source lifts a write block that is left, but only once there is a quorum.
        if mirror.journal().is_blocked()? {
            let why = "the source refuses writes until it has a quorum again: start its members";
            self.monitor.fail(why.to_owned());
        }

        tokio::select! {
            () = self.follow_despite_failures(&mut mirror, check_interval) => {}
            () = signal => {}
        }
        mirror.close()?;
        bail!("stopped before a cut-over")
    }

    /// Never returns, so that `/state` keeps saying why the mirror has failed.
    async fn follow_despite_failures(self, mirror: &mut Mirror<'_>, check_interval: Duration) {
        loop {
            let error = self.follow_and_reconnect(mirror, check_interval).await;
            self.report_failure(&error);

            // A person may cure a refusal at the source, for example by granting a role. Any other
            // failure, such as a mismatch, stands until the pod is replaced.
            let is_refusal = error.is::<ClientError>();
            if !is_refusal {
                std::future::pending::<()>().await;
            }
            sleep(REFUSAL_PAUSE).await;
        }
    }

    /// Cuts over. After a failure, stays up until a signal and only then returns the error.
    pub(crate) async fn cut_over_for_owner(self, target: &Target, options: &Options) -> Result<()> {
        if self.show_if_switched(&target.data_dir)? {
            return Ok(());
        }

        self.announce_rehearsal();

        // Signals are caught from before the cut-over, so that one which interrupts the cut-over
        // also ends the wait after its failure.
        let signal = signals::stop_signal()?;
        let mut copy = self.open_copy(target)?;
        let folder = copy.mirror.staging.path().to_owned();
        let mut cutover = Cutover::new(folder, self.endpoints, options, self.monitor);
        let Err(error) = cutover.run(&mut copy).await else {
            return copy.publish().map(drop);
        };

        self.report_failure(&error);
        let lift_and_stay_up = async {
            self.withdraw_until_lifted(&cutover, &copy.mirror).await?;
            std::future::pending().await
        };
        tokio::select! {
            failed = lift_and_stay_up => failed,
            () = signal => Err(error),
        }
    }

    /// Keeps trying to lift the write block that a failed cut-over has left, as it does when the
    /// source has no quorum. Fails only if the journal cannot be read.
    async fn withdraw_until_lifted(self, cutover: &Cutover<'_>, mirror: &Mirror<'_>) -> Result<()> {
        let why = "the cut-over failed, and its alarm is disarmed now";
        while mirror.journal().is_blocked()? {
            sleep(RETRY_INTERVAL).await;
            if cutover.withdraw(&mirror.report, why.into()).await.is_ok() {
                self.monitor.fail(why.into());
            }
        }
        Ok(())
    }

    /// Returns whether an earlier process has decided the move. If so, shows the final state, which
    /// the pod passes on to the operator as its result.
    fn show_if_switched(self, data_dir: &Path) -> Result<bool> {
        let Some(seal) = switched_inward(data_dir)? else {
            return Ok(false);
        };
        self.monitor.show(&Report::find(data_dir)?);
        self.monitor.enter(Phase::Switched);
        self.monitor.update(|state| state.revision = seal.revision);
        Ok(true)
    }

    /// Lets the operator and its plugin tell this release from those that ignore the rehearsal's
    /// variables, before anybody asks for a cut-over.
    fn announce_rehearsal(self) {
        let pending = "not passed yet".to_owned();
        self.monitor.update(|state| state.rehearsal = Some(pending));
    }

    fn report_failure(self, error: &anyhow::Error) {
        let error = format!("{error:#}");
        tracing::error!(error, "the mirror has failed");
        self.monitor.fail(error);
    }
}
