//! Runs the server process: sets it up, starts the member, and handles signals and the exit.
//!
//! Not here: assembling and running the member (`node/`).
//!
//! etcd: server/etcdmain/etcd.go, pkg/osutil.

use std::os::unix::process::CommandExt;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context as _;
use ballast_api::supervision::ExitReason;
use rustix::mm::MlockAllFlags;
use rustix::process::{Resource, getrlimit};
use rustix::thread::CapabilitySet;
use tokio::signal::unix::{SignalKind, signal};

use super::output::{print_error, with_causes};
use super::{exit_status, systemd};
use crate::config::Config;
use crate::config::options::MemoryLock;
use crate::config::{data_dir, nesting};
use crate::consensus::bootstrap::forcing;
use crate::node::{Ending, Node, Resources, StartError, Unready};
use crate::request::startup::Stage;
use crate::runtime::fatal::{Exit, exit_now};
use crate::runtime::threads::Threads;
use crate::runtime::{logging, program};
use crate::serve::connections::Ports;
use crate::tools::migrate::import::adopt;

/// Set when the process has re-executed itself: one-time start options must not apply again.
const REEXECED: &str = "BALLAST_REEXECED";
/// How long the exit waits for blocking tasks that are still running.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// The number of the last SIGINT or SIGTERM, or 0.
static STOP_SIGNAL: LazyLock<Arc<AtomicUsize>> = LazyLock::new(Arc::default);

/// Serves until a signal, a failure or the member's removal.
pub(super) fn run(config: Config) -> ExitCode {
    let code = run_member(config);
    logging::flush();
    code
}

fn run_member(mut config: Config) -> ExitCode {
    // A re-exec never forces a new cluster, even if the configuration file has gained the flag. A
    // flag that has acted stays set, because a start without it would let it act again.
    if std::env::var_os(REEXECED).is_some() && !forcing::has_acted(&config.data_dir) {
        config.force_new_cluster = false;
    }
    if config.memory.is_small() {
        ballast_allocator::be_frugal();
    }
    restore_process_name();
    if let Err(code) = prepare(&config) {
        return code;
    }
    let is_given = std::env::var_os("TOKIO_WORKER_THREADS").is_some();
    let threads = match Threads::start((!is_given).then(|| config.memory.worker_threads())) {
        Ok(threads) => threads,
        Err(error) => {
            tracing::error!(error = %error, "failed to start");
            return ExitCode::FAILURE;
        }
    };
    let outcome = threads.block_on(serve(config));
    threads.stop(RUNTIME_SHUTDOWN_TIMEOUT);
    match outcome {
        Ok(Some(received)) => {
            raise_again(received);
            ExitCode::SUCCESS
        }
        Ok(None) => Exit::Removed.into(),
        Err(error) => {
            let exit = exit_status::of(&error);
            let reason = exit.reason().map(ExitReason::name);
            tracing::error!(error = %with_causes(&error), reason, "failed to run");
            exit.into()
        }
    }
}

/// Sets up logging and memory, settles an earlier adoption, and checks `--initial-cluster`. Reports
/// its own errors.
fn prepare(config: &Config) -> Result<(), ExitCode> {
    let outputs = match logging::Outputs::open(&config.log_outputs, config.log_rotation) {
        Ok(outputs) => outputs,
        Err(error) => {
            print_error(&format!("cannot open --log-outputs: {error}"));
            return Err(Exit::BadConfig.into());
        }
    };
    logging::start(config.log_level, config.log_format, outputs);
    tracing::info!(
        ballast_version = env!("CARGO_PKG_VERSION"),
        name = %config.name,
        data_dir = %config.data_dir.display(),
        pid = std::process::id(),
        "starting ballast"
    );

    crate::runtime::fatal::exit_on_broken_invariant();
    // A kernel that uses huge pages unasked would double the memory of an idle store.
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(error = %error, "failed to disable transparent huge pages");
    }
    if config.memory_lock == MemoryLock::IfPermitted && has_lock_limit() {
        // The lock might succeed now, and make an allocation fail once the store has grown.
        let error = "the limit of locked memory is finite";
        tracing::warn!(error, "cannot lock memory; starting without the lock");
    } else if config.memory_lock != MemoryLock::Off {
        // Lock pages on first use: locking all reserved address space would fill the memory.
        let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
        match rustix::mm::mlockall(flags) {
            Ok(()) => {}
            Err(error) if config.memory_lock == MemoryLock::IfPermitted => {
                tracing::warn!(error = %error, "cannot lock memory; starting without the lock");
            }
            Err(error) => {
                tracing::error!(error = %error, "--memory-mlock: cannot lock memory; raise this process's limit (ulimit -l)");
                return Err(Exit::BadConfig.into());
            }
        }
    }
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    if let Err(error) = adopt::settle(config) {
        tracing::error!(error = %with_causes(&error), "failed to start");
        return Err(Exit::Failure.into());
    }
    // Checked before the directory is created, so that an invalid list leaves nothing behind.
    if data_dir::is_free(&config.data_dir)
        && let Err(why) = config.initial_cluster.members()
    {
        tracing::error!(error = %why, "failed to verify flags");
        return Err(Exit::BadConfig.into());
    }
    Ok(())
}

/// Whether the kernel limits how much memory this process may lock.
fn has_lock_limit() -> bool {
    let capabilities = rustix::thread::capabilities(None);
    let is_exempt = capabilities.is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK));
    !is_exempt && getrlimit(Resource::Memlock).current.is_some()
}

/// Runs the member. Returns the signal that stopped it, or None if it was removed from the cluster.
async fn serve(config: Config) -> anyhow::Result<Option<SignalKind>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
        let number = kind.as_raw_value();
        signal_hook::flag::register_usize(number, Arc::clone(&STOP_SIGNAL), number as usize)?;
    }

    let mut next_signal = async || {
        tokio::select! {
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
        }
    };

    let mut ports = inherited_ports();
    let (node, unready) = tokio::select! {
        started = start(config, &mut ports) => started?,
        received = next_signal() => return Ok(Some(received)),
    };

    let mut received = None;
    let stop = async {
        let kind = next_signal().await;
        tracing::info!(
            signal = kind.as_raw_value(),
            "received signal; shutting down"
        );
        received = Some(kind);
    };
    match node
        .run(unready, ports, systemd::notify_ready, stop)
        .await?
    {
        Ending::Stopped => Ok(received),
        Ending::Removed => Ok(None),
        Ending::Restart { purpose, ports } => re_exec(purpose, &ports),
    }
}

/// Starts the member, after adopting etcd's data if it is to. The adoption comes as late as it can,
/// because etcd does not start on the directory afterwards.
async fn start(config: Config, ports: &mut Ports) -> Result<(Node, Unready), StartError> {
    let dir = &config.data_dir;

    // Acquiring the resources may write certificates, so a wrong directory is refused before it.
    let is_adopting = adopt::is_due(&config);
    if !is_adopting {
        data_dir::check(dir, config.wal_dir.as_deref())?;
        if config.initial_cluster.is_new {
            nesting::check_before_founding(dir)?;
        }
    }
    let resources = Resources::acquire(&config, ports)?;

    if is_adopting {
        resources.startup.enter(Stage::ConvertingEtcdData);
        let adopted = adopt::adopt(&config, &resources).await;
        let adopted = adopted.with_context(|| dir.display().to_string());
        adopted.map_err(|error| StartError::Adoption(with_causes(&error)))?;
    }
    Box::pin(Node::start(config, resources)).await
}

/// The ports that [`re_exec`] has handed over, if it has started this program.
fn inherited_ports() -> Ports {
    if std::env::var_os(REEXECED).is_none() {
        return Ports::default();
    }
    Ports::inherit(std::io::stdin()).unwrap_or_else(|error| {
        tracing::info!(%error, "found no ports from before the restart; opening them again");
        Ports::default()
    })
}

/// Replaces this process with the same program and arguments, because another database has made
/// the state in memory obsolete.
fn re_exec(purpose: &str, ports: &Ports) -> ! {
    tracing::info!("restarting to {purpose}");
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();
    // This is always the running binary, even if an upgrade has replaced its file.
    let mut command = std::process::Command::new("/proc/self/exe");
    command.arg0(name).args(args).env(REEXECED, "1");
    match ports.hand_over() {
        Ok(input) => _ = command.stdin(input),
        Err(error) => tracing::warn!(%error, "failed to keep the ports open during the restart"),
    }

    logging::flush();
    // The new program would not know of a signal that came while this one prepared the restart.
    if let number @ 1.. = STOP_SIGNAL.load(Ordering::Relaxed) {
        raise_again(SignalKind::from_raw(number as i32));
        std::process::exit(0);
    }

    let error = crate::serve::http::pprof::without_sampler(|| command.exec());
    tracing::error!(%error, "failed to restart after installing a snapshot; start this member again");
    exit_now(Exit::Failure)
}

/// The kernel calls a re-executed process "exe", which `pgrep ballast` would miss.
fn restore_process_name() {
    if !std::fs::read("/proc/self/comm").is_ok_and(|name| name == b"exe\n") {
        return;
    }
    let name = program::name();
    if !name.is_empty()
        && let Err(error) = std::fs::write("/proc/self/comm", name.as_encoded_bytes())
    {
        tracing::debug!(%error, "failed to set the process name");
    }
}

/// Re-raises the signal, so that the parent sees it in the exit status. The kernel ignores that for
/// PID 1, where this returns, and the caller exits with success instead.
fn raise_again(received: SignalKind) {
    if std::process::id() != 1 {
        logging::flush();
        // Returns only on failure.
        let _ = signal_hook::low_level::emulate_default_handler(received.as_raw_value());
    }
}
