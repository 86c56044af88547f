//! Judges a copy whose move is already decided, for a command that is repeated.
//!
//! Between the decision and the new server's first start, a person may have put the source back
//! into service. The copy then lacks the source's later writes.
//!
//! Promises: once that has been seen, no command recommends the copy again, even after the source
//! has stopped.

use std::path::Path;

use anyhow::{Result, bail};

use super::journal::{Journal, Seal, Step};
use super::survey::Survey;
use crate::client::Endpoints;

/// Fails unless the source has stopped, and was never seen past `seal`. Returns the text to print.
///
/// `record` makes the step that has the seal in `journal`.
pub(super) async fn confirm(
    data_dir: &Path,
    journal: &Journal,
    record: fn(Seal) -> Step,
    mut seal: Seal,
    endpoints: &Endpoints,
) -> Result<String> {
    let dir = data_dir.display();
    let survey = Survey::take(endpoints).await;
    if seal.overtaken.is_none()
        && let Err(broken) = survey.check(&seal)
    {
        seal.overtaken = Some(broken.to_string());
        journal.save(&record(seal.clone()))?;
    }

    if let Some(how) = &seal.overtaken {
        bail!(
            "the copy in {dir} is out of date, because its source is in service again ({how}). \
             Keep the source running, and begin the move again in an empty directory. If a server \
             has already run on the copy, keep both: each may have writes that the other lacks"
        );
    }
    if let Some(url) = survey.running(&seal).first() {
        bail!("the copy is cut over, but {url} still answers: stop it before you start the copy");
    }

    Ok(format!(
        "{dir} was cut over at revision {}\nif the source has run since then without its alarm, \
         the copy lacks those writes: start the source and repeat this command to find out\n",
        seal.revision
    ))
}

/// Whether a cut-over has seen the source of this copy in service again, in either direction.
pub(crate) fn is_overtaken(data_dir: &Path) -> bool {
    ["member", ""]
        .iter()
        .any(|folder| match Journal::new(&data_dir.join(folder)).load() {
            Ok(Some(Step::Sealed(seal) | Step::Done(seal))) => seal.overtaken.is_some(),
            _ => false,
        })
}
