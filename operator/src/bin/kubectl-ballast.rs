//! The `kubectl ballast` command.

use std::io::{self, Write};
use std::process::ExitCode;

use ballast_operator::plugin::Cli;
use clap::Parser;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    run(Cli::parse()).await.unwrap_or_else(|error| {
        let _ = writeln!(io::stderr(), "error: {error:#}");
        ExitCode::FAILURE
    })
}

async fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    let client = cli.connect().await?;
    cli.run(&client, &mut io::stdout()).await
}
