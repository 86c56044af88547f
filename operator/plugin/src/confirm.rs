//! Asks the user before a command that changes data.

use std::io::{self, IsTerminal, Write};

use anyhow::{Context, Result, ensure};

/// Asks `question` on the terminal, unless `--yes` has answered it. Anything but `y` or `yes`
/// declines. Input from a pipe is never taken for an answer.
pub(super) fn confirm(question: &str, yes: bool) -> Result<()> {
    if yes {
        return Ok(());
    }
    ensure!(
        io::stdin().is_terminal() && io::stderr().is_terminal(),
        "there is no terminal to ask on; add --yes to go ahead. Nothing was changed"
    );
    write!(io::stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    io::stdin()
        .read_line(&mut answer)
        .context("cannot read the answer")?;
    ensure!(
        matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"),
        "cancelled; nothing was changed"
    );
    Ok(())
}
