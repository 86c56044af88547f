//! Reads a busy member's profiles with `go tool pprof`.

use std::process::Command;

use anyhow::{Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::servers::store_server::{Program, StoreServer};

#[tokio::test]
async fn go_tool_pprof_reads_the_cpu_and_heap_profiles() -> Result<()> {
    let server = StoreServer::start(&Program::under_test()?, &["--enable-pprof"]).await?;
    let client = server.client()?;
    // Go compiles the tool on first use.
    stdout(Command::new("go").args(["tool", "-n", "pprof"]))?;
    for (profile, expected) in [
        ("profile?seconds=3", ["Type: cpu", "ballast_server::"]),
        ("heap", ["Type: inuse_space", "index and other heap"]),
    ] {
        let mut pprof = Command::new("go");
        pprof
            .args(["tool", "pprof", "-top", "-timeout=120", "-nodefraction=0"])
            .arg(format!(
                "http://{}/debug/pprof/{profile}",
                server.endpoint()
            ))
            .env("PPROF_TMPDIR", server.folder());
        let reading = tokio::task::spawn_blocking(move || stdout(&mut pprof));
        while !reading.is_finished() {
            client.check_health().await?;
        }
        let table = reading.await??;
        ensure!(expected.iter().all(|text| table.contains(text)), "{table}");
        ensure!(
            !table.contains("backtrace::backtrace::"),
            "the sampler's frames remain:\n{table}"
        );
    }
    Ok(())
}
