//! Classifies the server's errors for `--detailed-exit-status`.
//!
//! A supervisor may discard the data of a member that reports damage, so an error of uncertain
//! cause is [`Exit::Failure`].

use std::ffi::OsString;

use ballast_storage::StorageError;
use ballast_storage::error::Cause;

use crate::config::Values;
use crate::config::data_dir::DataDirError;
use crate::config::flags::DETAILED_EXIT_STATUS;
use crate::consensus::bootstrap::BootstrapError;
use crate::consensus::raft::{self, End};
use crate::consensus::replica::LoadError;
use crate::node::StartError;
use crate::runtime::fatal::Exit;
use crate::transport::tls::TlsError;

/// Whether the flag is set in a configuration that is otherwise invalid.
pub(super) fn is_requested(args: &[String], env: &[(OsString, OsString)]) -> bool {
    let flag = DETAILED_EXIT_STATUS;
    let read = |args: &[String], env: &[_]| Values::from_args(args)?.complete(env);
    let values = read(args, env).or_else(|_| {
        let (mut args, mut env) = (args.to_vec(), env.to_vec());
        args.retain(|arg| arg.trim_start_matches('-').starts_with(flag.name));
        env.retain(|(name, _)| *name == *flag.env_name());
        read(&args, &env)
    });
    values.is_ok_and(|values| values.bool(flag))
}

pub(super) fn of(error: &anyhow::Error) -> Exit {
    if let Some(End::Failed { exit, .. }) = error.downcast_ref() {
        *exit
    } else if let Some(error) = error.downcast_ref::<StorageError>() {
        error.cause().into()
    } else {
        error.downcast_ref().map_or(Exit::Failure, of_start)
    }
}

fn of_start(error: &StartError) -> Exit {
    match error {
        StartError::Storage(error)
        | StartError::DataDir(DataDirError::Foreign(error))
        | StartError::Bootstrap(BootstrapError::Storage(error))
        | StartError::Raft(raft::StartError::Storage(error))
        | StartError::Replica(LoadError::Storage(error)) => error.cause().into(),
        StartError::DataDir(DataDirError::Io { source, .. })
        | StartError::Tls(TlsError::Auto { source, .. }) => Cause::of_io(source).into(),
        StartError::Tls(_)
        | StartError::Auth(_)
        | StartError::Tracing(_)
        | StartError::Bootstrap(BootstrapError::InitialCluster(_)) => Exit::BadConfig,
        StartError::Bootstrap(
            BootstrapError::AlreadyBootstrapped { .. } | BootstrapError::NoPeers,
        ) => Exit::DataLost,
        StartError::Ended(End::Failed { exit, .. })
        | StartError::Raft(raft::StartError::RolledBack { exit, .. }) => *exit,
        _ => Exit::Failure,
    }
}
