//! The `kubectl ballast` command.

use std::env;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use ballast_plugin::{Cli, completion, readable_no_proxy};

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let mut words = env::args_os().map(|word| word.to_string_lossy().into_owned());
    let program = words.next().unwrap_or_default();
    if program.ends_with(completion::PROGRAM) {
        let answer = completion::complete(&words.collect::<Vec<_>>());
        let _ = io::stdout().write_all(answer.as_bytes());
        return ExitCode::SUCCESS;
    }

    run(Cli::of_process()).await.unwrap_or_else(|error| {
        let _ = writeln!(io::stderr(), "error: {error:#}");
        ExitCode::FAILURE
    })
}

async fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    if let Some(list) = readable_no_proxy() {
        // kube reads these variables itself, and safe code cannot change them in this process.
        let mut again = Command::new(env::current_exe()?);
        again.args(env::args_os().skip(1));
        return Err(again
            .env("NO_PROXY", &list)
            .env("no_proxy", &list)
            .exec()
            .into());
    }
    if Box::pin(cli.run_locally(&mut io::stdout())).await? {
        return Ok(ExitCode::SUCCESS);
    }
    let client = cli.connect().await?;
    cli.run(&client, Path::new("kubectl"), &mut io::stdout())
        .await
}
