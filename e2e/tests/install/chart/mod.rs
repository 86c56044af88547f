//! Tests the Helm chart with real Helm, a bare API server, promtool and Lua.

mod argocd;
pub(crate) mod harness;
mod install;
mod monitoring;
mod network;
mod values;
